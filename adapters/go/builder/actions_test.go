package main

import (
	"runtime"
	"slices"
	"strings"
	"testing"
)

func TestCheckAcceptsAPlainServer(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "main.go": server})
	r.Action = "check"
	if _, err := r.run(); err != nil {
		t.Error(err)
	}
}

func TestCheckRejectsARequirementWithoutDownloadingIt(t *testing.T) {
	requirements := "require (\n\tgithub.com/lib/pq v1.0.0 // indirect\n\tgithub.com/gofiber/fiber/v2 v2.52.0\r\n)\n"
	r := project(t, files{"go.mod": goMod + requirements, "main.go": server})
	r.Action = "check"
	expectError(t, r, true, "github.com/gofiber/fiber/v2 needs sockets")
}

func TestCheckRejectsWhatABuildWarnsOf(t *testing.T) {
	r := project(t, files{"go.mod": goMod, "main.go": withImport(server, "os/exec")})
	r.Action = "check"
	expectError(t, r, true, "os/exec (imported at main.go:3) starts processes")
}

func TestLinuxBuildFindsAServerWithoutNetHTTP(t *testing.T) {
	const fasthttp = "github.com/valyala/fasthttp"
	source := withImport(command, fasthttp) + "func serve() { app.Listen() }"
	contents := files{"cmd/seed/main.go": command, "cmd/shop/main_linux.go": source}
	r := project(t, withModule(fasthttp, "package fasthttp\n", contents))
	r.Action = "compile"
	r.Architecture = "arm64"
	if name := mustLoad(t, r).name; name != "./cmd/shop" {
		t.Errorf("got %s", name)
	}
}

func TestSQLiteWithCgoCannotBeCrossCompiled(t *testing.T) {
	const driver = "github.com/mattn/go-sqlite3"
	r := project(t, withModule(driver, "package sqlite3\n\nimport \"C\"\n", files{"main.go": withImport(server, driver)}))
	r.Action = "compile"
	r.Architecture = "arm64"
	if runtime.GOARCH == "arm64" {
		r.Architecture = "amd64"
	}
	expectError(t, r, true, driver+" (imported at main.go:3) needs cgo, so it can only be built on linux/")
}

func TestOnlyTheListedStateIsACache(t *testing.T) {
	const scheduler = "github.com/robfig/cron"
	source := withImport(server, scheduler) + "func handle(r *http.Request) { pages[1] = 2; users[1].name = 2 }"
	r := project(t, withModule(scheduler, "package cron\n", files{"main.go": source}))
	p := mustLoad(t, r)

	r.CacheOnly = []string{"pages"}
	lines := strings.Split(r.checkState(p).Error(), "\n")
	if !slices.EqualFunc(lines, []string{`add "users" to`, "main.go:3: " + scheduler}, strings.Contains) {
		t.Errorf("got %q", lines)
	}

	r.CacheOnly = []string{"pages", "users", scheduler}
	if err := r.checkState(p); err != nil {
		t.Error(err)
	}
}

func TestSharedStateIsFound(t *testing.T) {
	const handler = "func handle(c *gin.Context) "
	for source, want := range map[string]string{
		handler + "{ todos = append(todos, 1) }":                                                     "state in todos",
		handler + "{ models.Users[1] = nil }":                                                        "state in models.Users",
		handler + "{ s.add() }; func (s *S) add() { s.mu.Lock(); s.next++ }":                         "state in s.next",
		handler + "{ hub.send() }; func (h *H) send() { h.events <- 1 }":                             "state in h.events",
		handler + "{ sessions.Store(1, 2) }; var sessions sync.Map":                                  "state in sessions",
		"func main() { n := 0; get(func(w http.ResponseWriter) { n++ }) }":                           "state in n",
		"var key = newKey(); func newKey() { rand.Read(b) }":                                         "key is generated",
		handler + "{ mu.Lock(); os.WriteFile() }":                                                    "instances share no mutex",
		"func main() { reset() }; func reset() { exec(`DROP TABLE a`) }; " + handler + "{ reset() }": "drops tables",
		"const schema = `DROP TABLE a`; func init() { exec(schema) }":                                "drops tables",
		"//go:embed schema.sql\nvar schema string; func main() { exec(schema) }":                     "drops tables",
		"func main() { os.ReadFile(`schema.sql`) }":                                                  "drops tables",
		"func main() { exec(`DELETE FROM a; DELETE FROM b WHERE c`) }":                               "deletes rows",
		"func main() { exec(`INSERT INTO a VALUES (1)`) }":                                           "inserts rows",
		"func main() { if db.QueryRow() { exec(`INSERT INTO a VALUES (1)`) } }":                      "",
		"func main() { exec(`CREATE TRIGGER a BEGIN INSERT INTO b VALUES (1); END`) }":               "",
		"func main() { get(func() { exec(`DROP TABLE a`) }) }":                                       "",
		"const clear = `DELETE FROM a`; func InitOrder() { exec(clear) }":                            "",
		"func (a *Article) Render(r *http.Request) { a.Elapsed = 1 }":                                "",
		handler + "{ n := 0; each(func() { n++ }); c.Keys[1] = 2 }":                                  "",
		handler + "{ connect() }; func connect() { db, err = sql.Open() }":                           "",
		handler + "{ once.Do(func() { pages[1] = 2 }) }":                                             "",
		handler + "{ v.add() }; func (v *V) add() { v.errors[1] = 2 }":                               "",
		handler + "{ salt() }; func main() { salt() }; func salt() { rand.Text() }":                  "",
		handler + "{ use(pages[1]) }; func init() { pages[1] = 2 }":                                  "",
	} {
		t.Run(source, func(t *testing.T) {
			r := project(t, files{"main.go": "package main\n" + source, "schema.sql": "DROP TABLE a;"})
			p := program{sources: sources{uses: map[string]*location{}}}
			p.scan(&goPackage{}, r.Project+"/main.go", "main.go")

			var expected []string
			if want != "" {
				expected = append(expected, want)
			}
			hasProblem := func(found finding, text string) bool { return strings.Contains(found.problem, text) }
			if got := p.sharedState(); p.syntaxError != nil || !slices.EqualFunc(got, expected, hasProblem) {
				t.Errorf("got %q, %v", got, p.syntaxError)
			}
		})
	}
}
