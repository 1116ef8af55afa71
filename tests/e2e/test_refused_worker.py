"""What a job's owner and the worker's operator learn when the custodians refuse the worker's evidence."""

from tests.support.cluster import KEY, eventually


def test_a_refusal_names_custodians_check_and_both_values(running, job):
    (file,) = running.layout.root.rglob("measurement")
    accepted, forged, worker = file.read_text().strip(), "5a" * 48, running.cluster.worker

    def restart(measurement):
        worker.stop()
        file.write_text(measurement)
        running.cluster.start([worker])

    restart(forged)
    try:
        with running.connect() as client:
            submitted = client.submit(job, key=KEY, regions=[running.region])
            eventually(lambda: client.job(submitted.id).final, "the job ends")
            told = client.job(submitted.id).error.message
        eventually(lambda: told in worker.log.read_text(), "the worker logs the refusal")
    finally:
        restart(accepted)
    for words in (*running.cluster.custodians, "MEASUREMENT: the launch measurement", accepted, f"got {forged}"):
        assert words in told
