"""Trains SmolLM2-135M to operate a house's lights with tool calls: python lights.py [SEED]

The environment makes up each request, executes the model's calls, and scores the state that they leave behind.
"""

import random
import statistics
import sys

from peft import LoraConfig
from transformers import AutoTokenizer

from tina_rl import GRPOConfig, GRPOTrainer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROOMS = ["kitchen", "garage", "bedroom", "office", "attic", "cellar", "hall", "bathroom"]
# Each request says whether the light should be on afterwards.
REQUESTS = {
    "Turn on the light in the {}.": True,
    "I need the {} light on.": True,
    "The light is off in the {}. Change that.": True,
    "Turn off the light in the {}.": False,
    "I need the {} light off.": False,
    "The light is on in the {}. Change that.": False,
}
# This model's own template has no tool calls, so it gets one in the format of Qwen's models.
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ '<|im_start|>' + message.role + '\n' + message.content }}"
    "{% if loop.first and tools %} Tools: {{ tools | map(attribute='function.name') | join(', ') }}.{% endif %}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "{{ '<|im_end|>\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


class House:
    def reset(self, task: int, **row: object) -> str:
        # All episodes of a group get the same row, and must get the same request.
        generator = random.Random(task)
        request, is_on = generator.choice(list(REQUESTS.items()))
        room = generator.choice(ROOMS)
        self.lights = dict.fromkeys(ROOMS, not is_on)
        self.goal = {**self.lights, room: is_on}
        return request.format(room)

    def switch_on(self, room: str) -> str:
        """Switches a light on.

        Args:
            room: The name of the room.
        """
        return self._switch(room, is_on=True)

    def switch_off(self, room: str) -> str:
        """Switches a light off.

        Args:
            room: The name of the room.
        """
        return self._switch(room, is_on=False)

    def get_reward(self) -> float:
        return float(self.lights == self.goal)

    def _switch(self, room: str, *, is_on: bool) -> str:
        if room not in self.lights:
            raise ValueError(f"there is no {room}")
        self.lights[room] = is_on
        return "ok"


def solved_example(request: str, tool: str, room: str) -> list[dict[str, object]]:
    call = {"type": "function", "function": {"name": tool, "arguments": {"room": room}}}
    return [
        {"role": "user", "content": request},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "ok"},
        {"role": "assistant", "content": "Done."},
    ]


# The request that `reset` returns is appended to the last message.
prompt = [
    {"role": "system", "content": "You control the lights."},
    *solved_example("Light up the garden.", "switch_on", "garden"),
    *solved_example("Darken the library.", "switch_off", "library"),
    {"role": "user", "content": ""},
]
tokenizer = AutoTokenizer.from_pretrained(MODEL)
tokenizer.chat_template = CHAT_TEMPLATE
trainer = GRPOTrainer(
    model=MODEL,
    args=GRPOConfig(
        "lights",
        max_steps=24,
        per_device_train_batch_size=48,
        num_generations=6,
        max_completion_length=64,
        learning_rate=5e-4,
        logging_steps=1,
        seed=int(sys.argv[1]) if sys.argv[1:] else 42,
    ),
    train_dataset=[{"prompt": prompt, "task": task} for task in range(1000)],
    processing_class=tokenizer,
    peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
    environment_factory=House,
)
trainer.train()
trainer.save_model()

rewards = [entry["reward"] for entry in trainer.state.log_history if "reward" in entry]
first, last = statistics.fmean(rewards[:5]), statistics.fmean(rewards[-5:])
print(f"mean reward: {first:.2f} in the first five steps, {last:.2f} in the last five")
