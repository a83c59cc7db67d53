"""Prints the dataset of docs/tutorial.md as JSON lines: 432 word problems, each with its reference answer."""

import json

STORIES = [
    "Mia has {} stamps and buys {} more. How many stamps does she have now?",
    "A bus has {} passengers, and {} more get on. How many passengers are on the bus?",
    "Tom reads {} pages on Monday and {} on Tuesday. How many pages does he read in all?",
]

for first in range(3, 21):
    for second in range(2, 10):
        for story in STORIES:
            print(json.dumps({"question": story.format(first, second), "answer": first + second}))
