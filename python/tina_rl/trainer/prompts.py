"""Tokenizes the prompts of reinforcement learning."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tina_rl._output import notify
from tina_rl._padding import without_padding
from tina_rl._tokenizer import Tokenizer
from tina_rl.config import RolloutArguments
from tina_rl.trainer.tools import Tool


class PromptEncoder:
    def __init__(self, args: RolloutArguments) -> None:
        self._args = args
        self._has_truncated = False

    def encode(self, tokenizer: Tokenizer, prompt: Any, tools: Sequence[Tool] = ()) -> list[int]:
        if isinstance(prompt, str):
            ids = tokenizer.encode(prompt)
        else:
            variables = {"tools": list(tools)} if tools else {}
            messages = without_padding(prompt, tools)
            ids = tokenizer.encode_chat(messages, True, {**variables, **(self._args.chat_template_kwargs or {})})
        limit = self._args.max_prompt_length
        if not limit or len(ids) <= limit:
            return ids
        if not self._has_truncated:
            notify(f"longer prompts keep only their last {limit} tokens (max_prompt_length); one has {len(ids)}")
            self._has_truncated = True
        return ids[-limit:]
