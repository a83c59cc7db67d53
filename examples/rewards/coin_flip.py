"""A random reward: 1 or 0 with equal probability, whatever the completion says. Use it with `per = "step"`.

It is a control. A model that improves with it is only being pushed towards what it already tends to do, so that part
of a real run's gain doesn't come from the reward.
"""

import json
import random
import sys

for line in sys.stdin:
    request = json.loads(line)
    completions = request["completions"]
    # The draws depend only on the step and its examples, so a repeated run gets the same rewards.
    rng = random.Random(json.dumps([request["step"], [completion["example"] for completion in completions]]))
    rewards = [rng.randint(0, 1) for _ in completions]
    print(json.dumps({"id": request["id"], "rewards": rewards}), flush=True)
