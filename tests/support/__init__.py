"""Shared test fixtures, as plain functions that tests import from ``tests.support``."""
