"""The three jobs. Each reads data sets in /data, and writes its output to its working directory."""

import csv
import json
from pathlib import Path

import numpy as np

from triage.model import TEAMS, Model


def preprocess():
    """Encode the texts, and hold out every fourth customer, so that no one is in both splits."""
    model, splits, customers = Model("/data/base"), {"train": [], "test": []}, {}
    with open("/data/tickets", newline="", encoding="utf-8") as table:
        for row in csv.DictReader(table):
            number = customers.setdefault(row["customer"], len(customers))
            ticket = {"tokens": model.tokens(row["text"]), "team": TEAMS.index(row["team"])}
            splits["train" if number % 4 else "test"].append(ticket)
    Path("splits").write_text(json.dumps(splits))
    print(f"{len(splits['train'])} tickets to train on, {len(splits['test'])} to test")


def fine_tune():
    model = Model("/data/base")
    features, teams = read_split("train", model)
    for _ in range(500):
        model.learn(features, teams, rate=0.01)
    model.save(Path("tuned"))


def evaluate():
    for name in ("base", "tuned"):
        model = Model(f"/data/{name}")
        features, teams = read_split("test", model)
        print(f"{name}: {sum(model.probabilities(features).argmax(axis=1) == teams)} of {len(teams)} right")


def read_split(name, model):
    tickets = json.loads(Path("/data/splits").read_text())[name]
    return np.array([model.features(each["tokens"]) for each in tickets]), [each["team"] for each in tickets]
