"""What stays at home: the table, the scores, and the secret key. That key passes only through pipes."""

import argparse
import json
import sys
import time
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import tenseal
from job.model import PLAIN, SECRET, SIGMOID, logit
from tenseal import sealapi

BATCH = 4096
"""So many rows of one column fit into one ciphertext."""


def sample(table: Path) -> None:
    """Write a table of 100,000 invented customers. Money is in thousands."""
    random, rows = np.random.default_rng(1), 100_000
    columns = {
        "income": random.uniform(20, 150, rows),
        "debt": random.uniform(0, 70, rows),
        "missed_payments": random.integers(0, 5, rows),
        "amount": random.uniform(1, 50, rows),
        "months": random.integers(6, 61, rows),
    }
    np.savetxt(table, np.column_stack(list(columns.values())), "%.5g", ",", header=",".join(columns), comments="")


def keygen(public_key: Path) -> None:
    """Write the public key to a file, and the secret key to standard output."""
    if sys.stdout.isatty():
        sys.exit("The secret key would be shown. Pipe it into `keyquorum data encrypt`.")
    # CKKS with 128 bits of security: 218 bits of moduli are the most that SEAL allows for this degree.
    # Each modulus in the middle pays for one level of multiplications.
    context = tenseal.context(tenseal.SCHEME_TYPE.CKKS, 2 * BATCH, coeff_mod_bit_sizes=[49, 40, 40, 40, 49])
    context.global_scale = 2**40
    with public_key.open("xb") as file:
        file.write(context.serialize(save_secret_key=False))
    sys.stdout.buffer.write(context.serialize(save_secret_key=True, save_public_key=False, save_relin_keys=False))


def read(table: Path) -> dict[str, np.ndarray]:
    rows = np.genfromtxt(table, delimiter=",", names=True, ndmin=1)
    return {name: rows[name] for name in (*SECRET, *PLAIN)}


def encrypt(table: Path, public_key: Path, inputs: Path) -> None:
    """Write the job's input: the public key, the encrypted columns and the plain ones."""
    context, columns = tenseal.context_from(public_key.read_bytes(), n_threads=1), read(table)
    if context.has_secret_key():
        sys.exit(f"{public_key} contains the secret key, which must not leave home.")
    # The job cannot see that a value is missing or out of range. It would return a wrong score without an error.
    if not np.all(np.abs(logit(columns)) <= 5):
        sys.exit("Some rows lack a value, or are outside the range in which the polynomial is near the sigmoid.")
    started, rows, plain = time.process_time(), len(columns[SECRET[0]]), []
    with ZipFile(inputs, "w") as archive:
        archive.write(public_key, "public-key")
        for number, first in enumerate(range(0, rows, BATCH)):
            batch = {name: values[first : first + BATCH].tolist() for name, values in columns.items()}
            for name in SECRET:
                archive.writestr(f"{name}/{number}", tenseal.ckks_vector(context, batch[name]).serialize())
            plain.append({name: batch[name] for name in PLAIN})
        size = sum(each.file_size for each in archive.infolist() if each.filename != "public-key")
        archive.writestr("plain.json", json.dumps(plain))
    seconds = time.process_time() - started
    print(f"encrypted {len(SECRET)} columns of {rows} rows into {size / 1e6:.1f} MB, in {seconds:.2f} s")


def decrypt_batch(context: tenseal.Context, part: bytes) -> list[float]:
    """TenSEAL's own ``decrypt`` believes the size in ``part``. A forged one would copy this process's memory."""
    vector, seal, plain = tenseal.ckks_vector_from(context, part), context.seal_context().data, sealapi.Plaintext()
    if len(vector.ciphertext()) != 1 or not 0 < vector.size() <= BATCH:
        sys.exit("The result is forged or damaged: one of its parts is not one batch.")
    sealapi.Decryptor(seal, context.secret_key().data).decrypt(vector.ciphertext()[0], plain)
    return sealapi.CKKSEncoder(seal).decode_double(plain)[: vector.size()]


def decrypt(result: Path, scores: Path) -> None:
    """Decrypt the job's result with the secret key from standard input."""
    context = tenseal.context_from(sys.stdin.buffer.read(), n_threads=1)
    if not context.has_secret_key():
        sys.exit("Standard input does not have the secret key.")
    started = time.process_time()
    with ZipFile(result) as archive:
        parts = [archive.read(str(number)) for number in range(len(archive.namelist()))]
    values = np.concatenate([decrypt_batch(context, part) for part in parts])
    # The last digits are the encryption's noise. With the ciphertext, they would give away the secret key.
    np.savetxt(scores, values, "%.4f")
    size, seconds = result.stat().st_size, time.process_time() - started
    print(f"decrypted {len(values)} scores from {size / 1e6:.1f} MB, in {seconds:.2f} s")


def compare(table: Path, scores: Path) -> None:
    """Compute the scores without encryption, and print how far the job's scores are from them."""
    found, logits = np.loadtxt(scores), logit(read(table))
    polynomial, exact = np.polynomial.polynomial.polyval(logits, SIGMOID), 1 / (1 + np.exp(-logits))
    print(f"largest error from encryption and rounding: {np.abs(found - polynomial).max():.5f}")
    print(f"largest error with the polynomial's own: {np.abs(found - exact).max():.5f}")
    print(f"rows on the other side of 0.5: {np.sum((found > 0.5) != (exact > 0.5))}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(required=True)
    for step in (sample, keygen, encrypt, decrypt, compare):
        command = steps.add_parser(step.__name__, help=step.__doc__)
        command.set_defaults(step=step)
        for file in step.__code__.co_varnames[: step.__code__.co_argcount]:
            command.add_argument(file, type=Path)
    arguments = vars(parser.parse_args())
    arguments.pop("step")(**arguments)
