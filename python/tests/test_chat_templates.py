"""A script never trains with another chat template than it has named."""

from types import SimpleNamespace

import pytest

from tina_rl import UnsupportedError
from tina_rl.unsloth.chat_templates import get_chat_template

CHATML = "{{ '<|im_start|>' + role + '\\n' + content + '<|im_end|>' }}"
PHI = "{{ '<|im_start|>' + role + '<|im_sep|>' + content + '<|im_end|>' }}"
LLAMA = "{{ '<|start_header_id|>' + role + '<|end_header_id|>' + content + '<|eot_id|>' }}"


@pytest.mark.parametrize(
    ("own", "name"), [(CHATML, "qwen-2.5"), (CHATML, "chatml"), (PHI, "phi-4"), (LLAMA, "llama-3.1"), (LLAMA, None)]
)
def test_the_name_of_the_model_s_family_keeps_its_template(own, name):
    assert get_chat_template(SimpleNamespace(chat_template=own), name).chat_template == own


@pytest.mark.parametrize(
    ("own", "name"),
    [(CHATML, "llama-3"), (CHATML, "qwen3-thinking"), (PHI, "chatml"), (LLAMA, "chatml"), (LLAMA, "alpaca")],
)
def test_any_other_name_is_refused(own, name):
    with pytest.raises(UnsupportedError, match="pass the template's text"):
        get_chat_template(SimpleNamespace(chat_template=own), name)
