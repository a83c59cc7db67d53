"""A reward program that scores a completion with reasoning-gym's scorer for the row's task.

Reasoning is not scored. Many scorers give partial credit, and Tina counts only a score of 1 as correct.
"""

import json
import sys
from functools import cache

import reasoning_gym

scorer_of = cache(reasoning_gym.get_score_answer_fn)

for line in sys.stdin:
    request = json.loads(line)
    entry = request["row"]
    score = scorer_of(entry["metadata"]["source_dataset"])(request["final_answer"], entry)
    print(json.dumps({"id": request["id"], "reward": float(score)}), flush=True)
