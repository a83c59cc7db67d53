"""Prints the dataset of docs/tutorial.md as JSON lines: 270 sums, each with its reference answer."""

import json

for first in range(1, 31):
    for second in range(1, 10):
        print(json.dumps({"question": f"What is {first} + {second}?", "answer": first + second}))
