// The Linux app of the model-based test, with the interface of ../src/lib.rs. Its version is in a file of the image.
package main

import (
	"bytes"
	"fmt"
	"io/fs"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"time"
)

// With CRASH, the server exits after it has passed its checks.
const crashDelay = 3 * time.Second

func main() {
	if os.Getenv("CRASH") != "" {
		time.AfterFunc(crashDelay, func() { log.Fatal("crashing") })
	}

	http.HandleFunc("GET /{$}", func(http.ResponseWriter, *http.Request) {})
	handle("GET /write/{value}/files/{path...}", func(request *http.Request) (string, error) {
		return "", write("/"+request.PathValue("path"), []byte(request.PathValue("value")))
	})
	handle("GET /dump", func(*http.Request) (string, error) { return dump() })
	log.Fatal(http.ListenAndServe(":"+os.Getenv("PORT"), nil))
}

func handle(pattern string, handler func(*http.Request) (string, error)) {
	http.HandleFunc(pattern, func(response http.ResponseWriter, request *http.Request) {
		body, err := handler(request)
		if err != nil {
			http.Error(response, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(response, body)
	})
}

// write saves a .json file by a rename, and any other in place.
func write(path string, value []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	if filepath.Ext(path) != ".json" {
		return os.WriteFile(path, value, 0o600)
	}

	if err := os.WriteFile(path+".new", value, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

func dump() (string, error) {
	version, err := os.ReadFile("version.txt")
	if err != nil {
		return "", err
	}
	lines := fmt.Sprintf("VERSION=%s\n", version)
	if token, isSet := os.LookupEnv("TOKEN"); isSet {
		lines += fmt.Sprintf("TOKEN=%s\n", token)
	}

	err = filepath.WalkDir("/app", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		if bytes.HasPrefix(content, []byte("write-")) {
			lines += fmt.Sprintf("files%s=%s\n", path, content)
		}
		return err
	})
	return lines, err
}
