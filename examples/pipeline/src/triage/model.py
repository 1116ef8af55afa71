"""A BERT sentence encoder in NumPy. A ticket goes to the team whose name has the most similar embedding."""

import json
import shutil
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file
from tokenizers import Tokenizer

TEAMS = ["falcon", "heron", "otter"]  # billing, delivery and accounts, which the base model cannot know


class Model:
    def __init__(self, folder):
        self.folder = Path(folder)
        self.config = json.loads((self.folder / "config.json").read_text())
        self.weights = load_file(self.folder / "model.safetensors")
        self.tokenizer = Tokenizer.from_file(self.folder / "tokenizer.json").compile()
        last = f"encoder.layer.{self.config['num_hidden_layers'] - 1}.output.LayerNorm"
        self.scale, self.shift = self.weights[f"{last}.weight"], self.weights[f"{last}.bias"]
        self.teams = np.array([self.features(self.tokens(team)) for team in TEAMS])

    def tokens(self, text):
        return [int(token) for token in self.tokenizer.encode(text, padding=None).ids]

    def features(self, tokens):
        """The mean of the tokens' states, before the last layer norm scales and shifts it."""
        words, positions, types = (
            self.weights[f"embeddings.{kind}_embeddings.weight"] for kind in ("word", "position", "token_type")
        )
        x, norm = standardise(words[tokens] + positions[: len(tokens)] + types[0]), "embeddings.LayerNorm"
        for number in range(self.config["num_hidden_layers"]):
            layer, x = f"encoder.layer.{number}", self._scaled(norm, x)
            x = standardise(x + self._dense(f"{layer}.attention.output.dense", self._attention(layer, x)))
            x = self._scaled(f"{layer}.attention.output.LayerNorm", x)
            inner = gelu(self._dense(f"{layer}.intermediate.dense", x))
            x, norm = standardise(x + self._dense(f"{layer}.output.dense", inner)), f"{layer}.output.LayerNorm"
        return x.mean(axis=0)

    def embed(self, features):
        return features * self.scale + self.shift

    def probabilities(self, features):
        return softmax(self.embed(features) @ self.embed(self.teams).T)

    def learn(self, features, teams, rate):
        """One step of gradient descent on the last layer norm, for the cross-entropy."""
        error = (self.probabilities(features) - np.eye(len(TEAMS))[teams]) / len(teams)
        by_ticket, by_team = error @ self.embed(self.teams), error.T @ self.embed(features)
        self.scale -= rate * ((by_ticket * features).sum(axis=0) + (by_team * self.teams).sum(axis=0))
        self.shift -= rate * (by_ticket.sum(axis=0) + by_team.sum(axis=0))

    def save(self, folder):
        folder.mkdir()
        save_file(self.weights, folder / "model.safetensors")
        for name in ("config.json", "tokenizer.json"):
            shutil.copyfile(self.folder / name, folder / name)

    def _attention(self, layer, x):
        shape = len(x), self.config["num_attention_heads"], -1
        query, key, value = (
            self._dense(f"{layer}.attention.self.{part}", x).reshape(shape).swapaxes(0, 1)
            for part in ("query", "key", "value")
        )
        return (softmax(query @ key.mT / key.shape[-1] ** 0.5) @ value).swapaxes(0, 1).reshape(x.shape)

    def _dense(self, name, x):
        return x @ self.weights[f"{name}.weight"].T + self.weights[f"{name}.bias"]

    def _scaled(self, name, x):
        return x * self.weights[f"{name}.weight"] + self.weights[f"{name}.bias"]


def standardise(x):
    return (x - x.mean(axis=-1, keepdims=True)) / np.sqrt(x.var(axis=-1, keepdims=True) + 1e-12)


def gelu(x):
    return x / 2 * (1 + np.tanh((2 / np.pi) ** 0.5 * (x + 0.044715 * x**3)))


def softmax(x):
    powers = np.exp(x - x.max(axis=-1, keepdims=True))
    return powers / powers.sum(axis=-1, keepdims=True)
