"""Scenes and attacks for the ledger, its forks and its continuations."""
