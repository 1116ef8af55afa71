"""The real MinIO on loopback, with dummy credentials and without its calls home."""

from contextlib import contextmanager
from urllib.error import HTTPError
from urllib.request import urlopen

from tests.support.outside.programs import running

SECRET = "testsecret123testsecret123"


@contextmanager
def minio(folder, port, started=lambda process: None, host="127.0.0.1"):
    """Yields the variables for its clients. ``started`` gets the server's process. Another ``host`` must be an address
    in the test's own network namespace."""
    settings = {"MINIO_ROOT_USER": "testkey", "MINIO_ROOT_PASSWORD": SECRET}
    off = dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    address = f"{host}:{port}"

    def ready():
        try:
            with urlopen(f"http://{address}/minio/health/cluster"):
                return True
        except HTTPError as refusal:
            refusal.close()
            return False

    (folder / "disk" / "bucket").mkdir(parents=True, exist_ok=True)  # MinIO takes a folder of its disk as a bucket
    arguments = "server", "--address", address, "disk"
    with running("minio", *arguments, folder=folder, ready=ready, **settings, **off) as process:
        started(process)
        yield {
            "AWS_ENDPOINT": f"http://{address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "testkey",
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }
