package main

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestGreetsByName(t *testing.T) {
	response := httptest.NewRecorder()
	routes().ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/?name=test", nil))

	if body := response.Body.String(); !strings.HasSuffix(body, ", test\n") {
		t.Errorf("got %d %q", response.Code, body)
	}
}
