"""The job abroad. It computes each score on encrypted columns, and has no key with which it could read them."""

import json
import os
import time
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import tenseal
from model import SECRET, SIGMOID, logit

started = time.process_time()
with ZipFile("inputs.zip") as inputs, ZipFile(Path(os.environ["KEYQUORUM_OUTPUT"], "scores.zip"), "w") as scores:
    context = tenseal.context_from(inputs.read("public-key"), n_threads=1)
    batches = json.loads(inputs.read("plain.json"))
    for number, plain in enumerate(batches):
        columns = {name: np.array(values) for name, values in plain.items()}
        columns |= {name: tenseal.ckks_vector_from(context, inputs.read(f"{name}/{number}")) for name in SECRET}
        scores.writestr(str(number), logit(columns).polyval(SIGMOID).serialize())
print(f"scored in {time.process_time() - started:.2f} s; this machine has the secret key: {context.has_secret_key()}")
