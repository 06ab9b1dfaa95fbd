"""The code that works only in a single process."""

from test_analysis import APP, ProjectTest

from builder import compatibility, entry, state
from builder.errors import BuildError

ROUTE = "@app.post('/')\ndef view():\n"
NOTES = f"notes = []\n{ROUTE}    notes.append(1)\n"
STORE = "class Store:\n    def __init__(self):\n        self.rows = {}\n    def save(self):\n        self.rows[1] = 2\n"


class StateTest(ProjectTest):
    def check(self, source: str, *cache_only: str, **others: str) -> None:
        project = self.project({"app.py": APP + source} | {f"{name}.py": text for name, text in others.items()})
        app = entry.find(project, None, [])
        state.check(project, app, project.reachable(app.file, app.search_path()), cache_only)

    def assert_rejected(self, cases: dict[str, str]) -> None:
        for source, message in cases.items():
            with self.subTest(source), self.assertRaisesRegex(BuildError, message):
                self.check(source)

    def assert_accepted(self, *sources: str) -> None:
        for source in sources:
            with self.subTest(source):
                self.check(source)

    def test_error_names_the_line_and_the_ways_out(self) -> None:
        message = 'app.py:6: handlers keep state in notes, .* add "notes" to `build.cache_only`'
        with self.assertRaisesRegex(BuildError, message) as caught:
            self.check(NOTES)

        self.assertTrue(caught.exception.is_unsupported)

    def test_only_the_listed_state_is_a_cache(self) -> None:
        self.check(NOTES, "notes")
        with self.assertRaisesRegex(BuildError, "^app.py:7: handlers keep state in users[^\n]*$"):
            self.check(NOTES + "    users[1] = 2\nusers = {}", "notes")

    def test_init_selects_linux(self) -> None:
        project = self.project({"app.py": APP + NOTES})
        app = entry.find(project, None, [])

        problems = compatibility.source_problems(project, app, project.reachable(app.file, app.roots))

        self.assertEqual(list(problems), ["app.py:6: handlers keep state in notes, but instances share no memory"])

    def test_state_that_handlers_change_is_rejected(self) -> None:
        factory = "def make():\n    seen = set()\n    def view(request):\n        seen.add(1)\nmake()"
        self.assert_rejected(
            {
                f"hits = 0\n{ROUTE}    global hits\n    hits += 1": "state in hits,",
                f"last = None\n{ROUTE}    global last\n    last = request.get_json()": "state in last,",
                f"rooms: dict = defaultdict(list)\n{ROUTE}    rooms[1].append(2)": "state in rooms,",
                f"ids = itertools.count()\n{ROUTE}    return next(ids)": "state in ids,",
                f"users = {{}}\ndef remove():\n    del users[1]\n{ROUTE}    remove()": "state in users,",
                f"{STORE}store = Store()\n{ROUTE}    store.save()": "state in self.rows,",
                "app.state.jobs = []\ndef view(request):\n    request.app.state.jobs.append(1)": "in app.state.jobs,",
                "jobs = []\ndef work():\n    jobs.pop()\napp.add_url_rule('/', view_func=work)": "state in jobs,",
                "last = {}\ndef on_message(topic, payload):\n    last[topic] = payload": "state in last,",
                factory: "state in seen,",
            }
        )

    def test_state_of_another_module_is_rejected(self) -> None:
        with self.assertRaisesRegex(BuildError, "app.py:6: handlers keep state in data.notes"):
            self.check(f"import data\n{ROUTE}    data.notes.append(1)", data="notes = []")

    def test_state_of_one_request_is_accepted(self) -> None:
        self.assert_accepted(
            f"notes = []\n{ROUTE}    notes = []\n    notes.append(1)",
            f"{ROUTE}    session['visits'] += 1\n    g.user = 1\n    db.session.add(1)",
            f"{STORE}{ROUTE}    Store().save()",
            f"app.config['LIMIT'] = 1\n{ROUTE}    g.errors = []\n    g.errors.append(1)\n    g.config.update()",
            f"{ROUTE}    parts = []\n    def write():\n        parts.append(1)\n    write()",
        )

    def test_initialisation_is_accepted(self) -> None:
        self.assert_accepted(
            f"db = None\n{ROUTE}    global db\n    if db is None:\n        db = connect()",
            f"pages = {{}}\ndef load():\n    pages[1] = 2\nload()\n{ROUTE}    return pages[1]",
        )

    def test_start_up_code_that_loses_or_repeats_rows_is_rejected(self) -> None:
        hook = "def reset():\n    db.drop_all()\n"
        self.assert_rejected(
            {
                f"{hook}reset()": 'app.py:4: start-up code drops tables.* add "reset" to',
                f"@app.before_first_request\n{hook}": "drops tables",
                f"@app.on_event('startup')\n{hook}": "drops tables",
                f"{hook}Starlette(on_startup=[reset])": "drops tables",
                "SCHEMA = 'DROP TABLE IF EXISTS a'\ndb.executescript(SCHEMA)": "app.py:4: start-up code drops tables",
                "db.execute('DELETE FROM notes')": 'deletes rows.* add "app.py" to',
                "db.execute('INSERT INTO notes VALUES (1)')": "app.py:3: start-up code inserts rows",
                "def seed():\n    db.session.add(Note())\nseed()": "app.py:4: start-up code inserts rows",
            }
        )

    def test_repeatable_start_up_code_is_accepted(self) -> None:
        self.assert_accepted(
            "db.execute('INSERT OR IGNORE INTO a VALUES (1)')\ndb.execute('DELETE FROM a WHERE expired')",
            "if not Note.query.first():\n    db.session.add(Note())",
            "try:\n    db.execute('INSERT INTO a VALUES (1)')\nexcept sqlite3.IntegrityError:\n    pass",
            f"RESET = 'DROP TABLE a'\n{ROUTE}    db.execute(RESET)",
            f"def post():\n    db.execute('INSERT INTO a VALUES (1)')\n{ROUTE}    post()",
            "@app.cli.command()\ndef reset():\n    db.drop_all()",
            "if __name__ == '__main__':\n    db.drop_all()",
        )

    def test_random_secret_key_is_rejected(self) -> None:
        sources = (
            "app.secret_key = os.urandom(24).hex()",
            "app.config['SECRET_KEY'] = os.getenv('KEY') or secrets.token_hex()",
            "app.config.update({'JWT_SECRET': str(uuid.uuid4())})",
            "app.add_middleware(Sessions, secret_key=secrets.token_urlsafe())",
        )
        self.assert_rejected(dict.fromkeys(sources, "app.py:3: a random secret key"))

    def test_random_secret_of_a_user_is_accepted(self) -> None:
        self.assert_accepted(
            "def register():\n    user.secret = secrets.token_hex()",
            "class User:\n    secret = Column(default=lambda: secrets.token_hex())",
        )

    def test_timer_is_rejected(self) -> None:
        self.assert_rejected({"from threading import Timer\nTimer(1, print).start()": "app.py:4: a Timer fires only"})
