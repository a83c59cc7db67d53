"""One interface to the script's tokenizer object, and to Tina's tokenizer for scripts that have none."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from typing import IO, Any, Protocol, cast

from tina_rl._binary import TinaError, environment, error_text, find_binary

Messages = list[dict[str, Any]]

_REPLY = "the reply"


class Tokenizer(Protocol):
    eos_token: str | None
    has_chat_template: bool
    # These tokens end a completion.
    stop_token_ids: list[int]

    def encode(self, text: str) -> list[int]: ...

    def encode_chat(self, messages: Messages, add_generation_prompt: bool, variables: dict[str, Any]) -> list[int]: ...

    def assistant_mask(self, messages: Messages, variables: dict[str, Any]) -> list[int] | None:
        """Marks the tokens in the template's `generation` blocks, or returns `None` if that isn't possible."""

    def close(self) -> None: ...


class TransformersTokenizer:
    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self.eos_token: str | None = tokenizer.eos_token
        self.has_chat_template = bool(tokenizer.chat_template)
        self.stop_token_ids = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]

    def encode(self, text: str) -> list[int]:
        return list(self._tokenizer(text=text)["input_ids"])

    def encode_chat(self, messages: Messages, add_generation_prompt: bool, variables: dict[str, Any]) -> list[int]:
        return list(self._apply(messages, add_generation_prompt=add_generation_prompt, **variables)["input_ids"])

    def assistant_mask(self, messages: Messages, variables: dict[str, Any]) -> list[int] | None:
        if "endgeneration" not in self._tokenizer.get_chat_template():
            return None
        return list(self._apply(messages, return_assistant_tokens_mask=True, **variables)["assistant_masks"])

    def close(self) -> None:
        pass

    def _apply(self, messages: Messages, **options: Any) -> Any:
        return self._tokenizer.apply_chat_template(messages, tokenize=True, return_dict=True, **options)


def end_of_turn_id(tokenizer: Any) -> int | None:
    """Returns the special token with which the chat template ends an assistant's turn. A base model's EOS isn't it."""
    if not tokenizer.chat_template:
        return None
    messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _REPLY}]
    _, found, ending = tokenizer.apply_chat_template(messages, tokenize=False).rpartition(_REPLY)
    ids = tokenizer(ending.rstrip(), add_special_tokens=False)["input_ids"] if found else []
    return ids[-1] if ids and ids[-1] in tokenizer.get_added_vocab().values() else None


class TinaTokenizer:
    """A `tina tokenize` process."""

    def __init__(self, source: str, hub_variables: Mapping[str, str] | None = None) -> None:
        command = [find_binary(), "tokenize", source]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=pipe, encoding="utf-8", env=environment(hub_variables)
        )
        description = self._read()
        self.eos_token: str | None = description["eos_token"]
        self.has_chat_template: bool = description["has_chat_template"]
        self.stop_token_ids: list[int] = description["stop_token_ids"]

    def encode(self, text: str) -> list[int]:
        return self._request({"text": text})

    def encode_chat(self, messages: Messages, add_generation_prompt: bool, variables: dict[str, Any]) -> list[int]:
        request = {"messages": messages, "add_generation_prompt": add_generation_prompt, "variables": variables}
        return self._request(request)

    def assistant_mask(self, messages: Messages, variables: dict[str, Any]) -> list[int] | None:
        return None

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()

    def _request(self, request: dict[str, Any]) -> list[int]:
        print(json.dumps(request), file=self._process.stdin, flush=True)
        response = self._read()
        if "error" in response:
            raise ValueError(response["error"])
        return list(response["input_ids"])

    def _read(self) -> Any:
        line = cast(IO[str], self._process.stdout).readline()
        if not line:
            _, stderr = self._process.communicate()
            raise TinaError(error_text(stderr, self._process.returncode))
        return json.loads(line)
