"""Well-known packages that need special treatment. Names are normalised (PEP 503)."""

# Servers and their accelerators. They are not installed, even if another package requires them.
SERVERS = frozenset(
    """
    daphne eventlet fastapi-cli fastapi-cloud-cli gevent gevent-websocket granian greenlet gunicorn httptools hypercorn
    meinheld mod-wsgi uvicorn uvicorn-worker uvloop uwsgi waitress watchfiles
    """.split()
)

# These are installed only if another package requires them.
DEVELOPMENT_TOOLS = frozenset(
    """
    astroid autoflake autopep8 bandit black build componentize-py coverage coveralls debugpy distlib flake8 ipdb
    ipykernel ipython isort jedi jupyter jupyterlab mccabe mkdocs mypy nodeenv nose notebook parso pip pip-tools pipenv
    pkg-resources playwright poetry pre-commit pycodestyle pydocstyle pyflakes pyinstaller pylint pypiwin32 pyright
    pytest pywin32 pywinpty ruff selenium sphinx spin-sdk tox twine typed-ast uv virtualenv wheel yapf
    """.split()
)
DEVELOPMENT_PREFIXES = ("flake8-", "jupyter-", "jupyterlab-", "mkdocs-", "pylint-", "pytest-", "sphinx-", "types-")

# Packages with C code and no pure fallback, by the module that they provide. Listing one only saves its download: any
# other such package is installed without its binaries, and fails the build if it then cannot be imported.
NATIVE = {
    "Crypto": "pycryptodome pycrypto",
    "Cryptodome": "pycryptodomex",
    "MySQLdb": "mysqlclient mysql-python",
    "PIL": "pillow",
    "cv2": "opencv-python opencv-python-headless opencv-contrib-python",
    "grpc": "grpcio",
    "psycopg2": "psycopg2 psycopg2-binary",
    "psycopg_binary": "psycopg-binary",
    "sklearn": "scikit-learn",
    "zmq": "pyzmq",
} | {
    name: name
    for name in """
    asyncpg cffi cryptography lxml matplotlib numpy orjson pandas psutil pyarrow pyodbc scipy tensorflow torch ujson
    """.split()
}
C_PACKAGES = frozenset(" ".join(NATIVE.values()).split())

# Rust packages without a pure fallback that are known to compile for WASI. A build tries any, but `check` only accepts
# these.
RUST_PACKAGES = frozenset({"bcrypt", "pydantic-core"})
NATIVE_PACKAGES = C_PACKAGES | RUST_PACKAGES

# Native packages that also work without their binaries.
PURE_FALLBACKS = frozenset(
    """
    chardet charset-normalizer frozenlist lazy-object-proxy markupsafe msgpack multidict propcache protobuf pydantic
    pyrsistent pyyaml simplejson sqlalchemy tomli wrapt yarl zope-interface
    """.split()
)

# What pure packages need that the guest lacks, or has only in part.
NEEDS = {
    name: need
    for need, names in {
        "sockets": """
            aiohttp aiomysql aiopg aioredis aiosmtplib asyncmy cassandra-driver django-redis fastapi-mail flask-mail
            kafka-python kombu mariadb mongoengine motor mysql-connector mysql-connector-python neo4j oracledb paho-mqtt
            pg8000 pika psycopg pymemcache pymongo pymssql pymysql redis valkey
            """,
        "WebSockets": "channels flask-sock flask-socketio python-socketio",
        "threads": "apscheduler flask-apscheduler",
        "worker processes": "celery django-q django-q2 dramatiq huey rq",
    }.items()
    for name in names.split()
}

# Modules that Python used to include, and the packages that provide them now.
BACKPORTS = {
    "cgi": "legacy-cgi",
    "distutils": "setuptools<81",
    "imghdr": "standard-imghdr",
    "pkg_resources": "setuptools<81",
}

# Modules of the standard library that CPython lacks on WASI.
MISSING_STDLIB = frozenset(
    """
    _bz2 _ctypes _curses _lzma _multiprocessing _posixsubprocess _tkinter bz2 ctypes curses fcntl grp lzma mmap msvcrt
    pty readline resource syslog termios tkinter tty turtle winreg winsound
    """.split()
)


def alternative(package: str) -> str:
    """Returns a remark to append to an error about the package, or ""."""
    return " (pg8000 is a pure driver for PostgreSQL, without TLS)" if package.startswith("psycopg") else ""


def is_development_tool(name: str) -> bool:
    return name in DEVELOPMENT_TOOLS or name.startswith(DEVELOPMENT_PREFIXES)
