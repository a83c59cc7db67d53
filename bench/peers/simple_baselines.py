"""Prints the test scores of a baseline without a neural network, as JSON: simple_baselines.py DATA NAME

DATA is the folder that bench/figures/prepare_data.py wrote. The metrics are those of docs/reward-reference.md.
"""

import csv
import json
import statistics
import sys
import time
from collections import Counter, defaultdict
from itertools import zip_longest
from pathlib import Path
from typing import Any

import sacrebleu
from rouge_score.rouge_scorer import RougeScorer
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import f1_score
from sklearn.multiclass import OneVsRestClassifier
from sklearn.pipeline import make_pipeline, make_union
from sklearn.preprocessing import MultiLabelBinarizer
from sklearn.svm import LinearSVC

Row = dict[str, Any]
# An entity, or a field of a record, is a pair of its type and its text.
Entity = tuple[str, str]
THRESHOLDS = [0.1, 0.15, 0.2, 0.25, 0.3, 0.4, 0.5]


def read(folder: Path, name: str) -> list[Row]:
    return [json.loads(line) for line in (folder / f"{name}.jsonl").read_bytes().splitlines()]


class Gazetteer:
    """Finds the entities of the training set in a sentence, longest first, each with its most frequent type."""

    def __init__(self, entities: list[Entity]) -> None:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for kind, text in entities:
            counts[text.lower()][kind] += 1
        self.kinds = {text: kinds.most_common(1)[0][0] for text, kinds in counts.items()}

    def find(self, words: list[str]) -> list[Entity]:
        for length in range(len(words), 0, -1):
            for start in range(len(words) - length + 1):
                text = " ".join(words[start : start + length])
                if kind := self.kinds.get(text.lower()):
                    return [*self.find(words[:start]), (kind, text), *self.find(words[start + length :])]
        return []


def micro_f1(predictions: list[list[Entity]], references: list[list[Entity]]) -> float:
    pairs = zip(predictions, references, strict=True)
    matches = sum((Counter(predicted) & Counter(reference)).total() for predicted, reference in pairs)
    return 2 * matches / (sum(map(len, predictions)) + sum(map(len, references)))


def records(folder: Path) -> dict[str, float]:
    train, test = read(folder, "snips_records_train"), read(folder, "snips_records_test")
    gazetteer = Gazetteer([field for row in train for field in row["output"].items() if field[0] != "intent"])
    # A record has each field only once.
    predictions = [list(dict(gazetteer.find(row["text"].rstrip(".?!").split())).items()) for row in test]
    return {"f1": micro_f1(predictions, [list(row["output"].items()) for row in test])}


def tagged_entities(row: Row) -> list[Entity]:
    found: list[Entity] = []
    for token, tag in zip(row["tokens"], row["tags"], strict=True):
        if tag.startswith("B-"):
            found.append((tag[2:], token))
        elif tag.startswith("I-"):
            kind, text = found.pop()
            found.append((kind, f"{text} {token}"))
    return found


def entities(folder: Path) -> dict[str, float]:
    train, test = read(folder, "restaurant_train"), read(folder, "restaurant_test")
    gazetteer = Gazetteer([entity for row in train for entity in tagged_entities(row)])
    return {"f1": micro_f1([gazetteer.find(row["tokens"]) for row in test], [tagged_entities(row) for row in test])}


def read_intents(path: Path) -> tuple[list[str], list[str]]:
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return [row["text"] for row in rows], [row["intent"] for row in rows]


def intents(folder: Path) -> dict[str, float]:
    words = TfidfVectorizer(ngram_range=(1, 2), sublinear_tf=True)
    characters = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5), sublinear_tf=True)
    model = make_pipeline(make_union(words, characters), LinearSVC())
    began = time.monotonic()
    model.fit(*read_intents(folder / "intents150.csv"))
    seconds = time.monotonic() - began
    return {"accuracy": model.score(*read_intents(folder / "intents150_test.csv")), "training_seconds": seconds}


def labels(folder: Path) -> dict[str, float]:
    splits = [read(folder, f"emotions_{split}") for split in ("train", "dev", "test")]
    words = TfidfVectorizer(ngram_range=(1, 2), min_df=2, sublinear_tf=True)
    characters = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5), min_df=2, sublinear_tf=True)
    vectorizer = make_union(words, characters).fit([row["text"] for row in splits[0]])
    binarizer = MultiLabelBinarizer().fit([row["emotions"] for row in splits[0]])
    train_x, dev_x, test_x = (vectorizer.transform([row["text"] for row in rows]) for rows in splits)
    train_y, dev_y, test_y = (binarizer.transform([row["emotions"] for row in rows]) for rows in splits)
    model = OneVsRestClassifier(LogisticRegression(solver="liblinear")).fit(train_x, train_y)
    dev_probabilities = model.predict_proba(dev_x)
    threshold = max(THRESHOLDS, key=lambda value: f1_score(dev_y, dev_probabilities > value, average="micro"))
    predictions = model.predict_proba(test_x) > threshold
    return {f"{mean}_f1": f1_score(test_y, predictions, average=mean, zero_division=0) for mean in ("micro", "macro")}


def free_text(folder: Path) -> dict[str, float]:
    train = read(folder, "e2e_train")
    references: dict[str, list[str]] = defaultdict(list)
    for row in read(folder, "e2e_test"):
        references[row["mr"]].append(row["ref"])
    vectorizer = TfidfVectorizer()
    train_x = vectorizer.fit_transform(row["mr"] for row in train)
    nearest = (vectorizer.transform(list(references)) @ train_x.T).toarray().argmax(axis=1)
    predictions = [train[index]["ref"] for index in nearest]
    scorer = RougeScorer(["rougeL"])
    pairs = zip(references.values(), predictions, strict=True)
    return {
        # sacrebleu takes one list for each position of a reference, padded with None.
        "chrf": sacrebleu.corpus_chrf(predictions, list(zip_longest(*references.values()))).score / 100,
        "rouge_l": statistics.fmean(scorer.score_multi(texts, output)["rougeL"].fmeasure for texts, output in pairs),
    }


BASELINES = {"intents": intents, "snips_records": records, "restaurant": entities, "emotions": labels, "e2e": free_text}

if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[2] not in BASELINES:
        sys.exit(f"usage: simple_baselines.py DATA {'|'.join(BASELINES)}")
    print(json.dumps(BASELINES[sys.argv[2]](Path(sys.argv[1]))))
