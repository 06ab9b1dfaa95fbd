// An ordinary net/http server. `go run .` serves it on this computer, and `coracle run` as a WebAssembly component.
package main

import (
	"cmp"
	"fmt"
	"log"
	"net/http"
	"os"
)

func main() {
	port := cmp.Or(os.Getenv("PORT"), "8080")
	log.Fatal(http.ListenAndServe(":"+port, routes()))
}

func routes() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", greet)
	return mux
}

func greet(response http.ResponseWriter, request *http.Request) {
	name := cmp.Or(request.FormValue("name"), "world")
	response.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprintf(response, "Hello from Go, %s\n", name)
}
