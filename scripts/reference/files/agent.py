"""The members of agent.toml."""

from scripts.reference.declaration import INTEGER, PATH, TABLES, TEXT, File, Members, either

FILE = File(
    "agent.toml",
    page="configuration.md",
    tables={
        "members": [
            Members(["service"], TEXT, "`OWNER/NAME`, or a service's id", default="the option `--service`"),
            Members(["instance"], TEXT, "this agent's name in `service list`", default="the host name"),
            Members(
                ["folder"],
                PATH,
                "where the files and the socket appear. It must be on a tmpfs, without swap",
                default="`/run/keyquorum`",
            ),
            Members(
                ["listen"],
                TEXT,
                "a loopback address with a port. Every local user can then read all secrets",
                default="only the socket",
            ),
            Members(
                ["owner", "group"],
                either(TEXT, INTEGER),
                "of the socket, and the default for files",
                default="the agent's",
            ),
            Members(
                ["mode"], TEXT, 'their permissions, in quotation marks, such as `"0440"`', default="only the owner"
            ),
            Members(["files"], TABLES, "the files to write", default="`secrets/NAME` and `data/NAME` for all"),
            Members(
                ["files[].data", "files[].secret"], TEXT, "the name of a data set, or of a secret. Give one of them"
            ),
            Members(["files[].path"], TEXT, "its relative path", required=True),
            Members(["files[].owner", "files[].group"], either(TEXT, INTEGER), "for this file", default="as above"),
            Members(["files[].mode"], TEXT, "for this file", default="as above"),
        ],
    },
)
