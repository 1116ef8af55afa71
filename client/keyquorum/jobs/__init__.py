"""Submits jobs for their owner, follows them, and verifies their results.

- ``methods``: the client's methods for jobs; start reading here
- ``submission``: the steps of a submit, in order
- ``submit``: signs, encrypts and uploads a job
- ``newest_epoch``: asks for the newest epoch while a small job is handed in
- ``idempotency``: finds the job of an earlier submit with the same key
- ``submitted``: a submitted job, and how its key was opened
- ``job``: the state and the history of a job
- ``watching``: follows a job's events
- ``wait_reasons``: logs what a job or a submit waits for
- ``cancelling``: makes custodians refuse a cancelled job
- ``checkpoints``: fetches the checkpoint of a job that did not complete, and gives it to a new job
- ``outputs``: asks for a job's outputs as data sets, and signs their headers
- ``queue``: priorities, and the list of jobs
- ``separate_inputs``: large inputs, which the next job can use again
- ``software``: wheels and image layers, which are uploaded once or come from public sources
- ``software_secret``: the secret from which their keys follow
- ``upload_turns``: lets one of several tasks upload such a part
- ``arrays``: many jobs from one folder
- ``transfer``: uploads and downloads that resume
- ``key_cache``: keys of the owner's jobs, encrypted
- ``privacy``: chooses whether a manifest is private
- ``private_parts``: shows owners the private parts of their manifests
- ``channel``: verifies a running job or service, and opens a channel to it
- ``folders``: reads a job's folder, and encrypts it
- ``outcomes``: fetches, verifies and decrypts what a job returns
- ``packed``: jobs that are packed without a network
"""
