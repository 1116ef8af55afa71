"""Coverage-guided fuzzing of every parser: ``make fuzz``.

For any input, a parser must return or raise its typed error. Any other exception is a finding, and so are ten seconds
without an answer.
"""
