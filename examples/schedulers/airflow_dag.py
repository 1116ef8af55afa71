"""An Airflow 3 DAG that submits a job, runs it, and fetches its result.

Tasks in the queue "home" need KEYQUORUM_PROFILE and the passphrase. Those in "confidential" run on attested machines,
and get only the job's id. If the run fails or is cancelled, its teardown cancels the job.
"""

from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG

PARAMS = {"folder": "/srv/job", "key": "demo", "region": "eu", "worker": "/etc/keyquorum", "out": "/srv/results"}

# Values travel in variables, so that the shell never reads them as commands.
given = {name.upper(): "{{ params." + name + " }}" for name in PARAMS}
submitted = {**given, "JOB": "{{ ti.xcom_pull(task_ids='submit') }}"}

with DAG("keyquorum_job", schedule=None, params=PARAMS, default_args={"append_env": True}):
    submit = BashOperator(
        task_id="submit",
        queue="home",
        env=given,
        # Airflow keeps the last line, so the id must come after all warnings.
        bash_command='job=$(keyquorum job submit "$FOLDER" --key "$KEY" --region "$REGION") && echo "$job"',
    )
    run = BashOperator(
        task_id="run",
        queue="confidential",
        env=submitted,
        skip_on_exit_code=None,
        bash_command='exec keyquorum-worker run --dir "$WORKER" --job "$JOB"',
    )
    fetch = BashOperator(
        task_id="fetch", queue="home", env=submitted, bash_command='keyquorum job result "$JOB" --out "$OUT/$JOB"'
    )
    # A job that has finished cannot be cancelled, which is no failure here.
    cancel = BashOperator(
        task_id="cancel",
        queue="home",
        env=submitted,
        bash_command='keyquorum job cancel "$JOB" || keyquorum job show "$JOB" | grep -E "state +(completed|failed)"',
    )
    submit >> run >> fetch >> cancel.as_teardown(setups=submit)
