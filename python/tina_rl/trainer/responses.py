"""Turns the model's tokens into messages with tool calls, and the tools' results into tokens.

The parsing is done by `transformers`, which needs the tokenizer to have a `response_template`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tina_rl._binary import UnsupportedError
from tina_rl._chat import common_prefix_length, tokens_after_turn
from tina_rl._optional import optional_import
from tina_rl._tokenizer import TransformersTokenizer
from tina_rl.trainer.tools import Message, Tool

# This describes ChatML with JSON in <tool_call> tags, the format of Hermes, Qwen2.5, Qwen3 and SmolLM3.
_HERMES_RESPONSE = {
    "start_anchor": "<|im_start|>assistant\n",
    "defaults": {"role": "assistant"},
    "fields": {
        "reasoning_content": {"open": "<think>", "close_pattern": r"</think>\s*"},
        "tool_calls": {
            "open_pattern": r"\n?<tool_call>",
            "close_pattern": r"</tool_call>\s*",
            "content": "json",
            "repeats": True,
            "transform": {"type": "function", "function": "{content}"},
        },
        "content": {"close_pattern": r"<\|im_end\|>\s*", "content_args": {"strip": False}},
    },
}
_PROBE_CALL = {"type": "function", "function": {"name": "probe_tool", "arguments": {"probe_key": "probe_value"}}}
_PROBE_RESULT = "probe_result"


def has_parser(tokenizer: Any) -> bool:
    return any(getattr(tokenizer, name, None) is not None for name in ("response_template", "response_schema"))


def enable_tool_calls(tokenizer: Any) -> None:
    """Checks that the chat template can render tool calls, and gives the tokenizer a way to parse them."""
    from jinja2 import TemplateError

    messages = [*_conversation(_PROBE_CALL), {"role": "tool", "name": "probe_tool", "content": _PROBE_RESULT}]
    try:
        text = tokenizer.apply_chat_template(messages, tokenize=False)
    except (TemplateError, TypeError, ValueError):
        text = ""
    if not all(part in text for part in ("probe_tool", "probe_key", "probe_value", _PROBE_RESULT)):
        raise ValueError(
            "tools need a chat template that renders tool calls and their results, and this model's doesn't; pass a "
            "tokenizer with such a template as processing_class"
        )
    if has_parser(tokenizer):
        return
    tokenizer.response_template = _HERMES_RESPONSE
    if _parses_its_own_calls(tokenizer):
        return
    tokenizer.response_template = None
    # TRL has a library of response templates for many more models.
    if (utilities := optional_import("trl.chat_template_utils")) is None:
        raise UnsupportedError(
            "Tina doesn't know how this model writes tool calls; set tokenizer.response_template, or install trl, "
            "whose response templates are then used"
        )
    utilities.add_response_schema(tokenizer)


def parse_response(tokenizer: Any, ids: list[int], prefix: list[int], tools: Sequence[Tool]) -> Message:
    """Returns the assistant's message. A response that can't be parsed becomes plain content, as in TRL."""
    try:
        if getattr(tokenizer, "response_template", None) is None:
            message = tokenizer.parse_response(ids)
        else:
            message = tokenizer.parse_response(ids, prefix=prefix, tools=list(tools))
        for call in message.get("tool_calls") or []:
            function = call.get("function", call)
            if not isinstance(function["name"], str):
                raise TypeError("the tool's name isn't text")
            if function.get("arguments") is None:
                function["arguments"] = {}
    except (AttributeError, KeyError, TypeError, ValueError):
        return {"role": "assistant", "content": tokenizer.decode(ids, skip_special_tokens=True)}
    content = message.get("content") or ""
    return {**message, "content": content.removesuffix(tokenizer.eos_token) if isinstance(content, str) else content}


def encode_tool_results(
    tokenizer: Any, results: list[Message], stop_token_ids: Sequence[int], variables: dict[str, Any]
) -> list[int]:
    """Returns the tokens between the model's turn with the calls and its next turn."""
    call = {"type": "function", "function": {"name": results[0]["name"], "arguments": {}}}
    encoder = TransformersTokenizer(tokenizer)
    through_call = encoder.encode_chat(_conversation(call), False, variables)
    # The model stops at its end-of-turn token, so the white space that the template adds after it is still missing.
    while not tokenizer.decode(through_call[-1:]).strip():
        through_call.pop()
    ids = tokens_after_turn(through_call, encoder.encode_chat(_conversation(call) + results, True, variables))
    # Some models end their turn with the first token of the next message.
    return ids[1:] if ids[0] in stop_token_ids else ids


def _conversation(call: Message) -> list[Message]:
    return [{"role": "user", "content": "?"}, {"role": "assistant", "content": "", "tool_calls": [call]}]


def _parses_its_own_calls(tokenizer: Any) -> bool:
    encoder, messages = TransformersTokenizer(tokenizer), _conversation(_PROBE_CALL)
    whole = encoder.encode_chat(messages, False, {})
    start = common_prefix_length(encoder.encode_chat(messages[:1], True, {}), whole)
    return parse_response(tokenizer, whole[start:], whole[:start], []).get("tool_calls") == [_PROBE_CALL]
