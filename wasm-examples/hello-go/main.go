// An HTTP app that needs only the standard library. Spin's Wagi executor runs it as a CGI program, once per request.
package main

import (
	"fmt"
	"log"
	"net/http"
	"net/http/cgi"
)

func main() {
	http.HandleFunc("GET /{$}", greet)
	if err := cgi.Serve(nil); err != nil {
		log.Fatal(err)
	}
}

func greet(response http.ResponseWriter, request *http.Request) {
	// Stdout carries the response. The log package writes to stderr, which goes to the Pod's log.
	log.Println(request.Method, request.URL.Path)

	name := request.FormValue("name")
	if name == "" {
		name = "world"
	}
	response.Header().Set("Content-Type", "text/plain; charset=utf-8")
	fmt.Fprintf(response, "Hello from Go, %s\n", name)
}
