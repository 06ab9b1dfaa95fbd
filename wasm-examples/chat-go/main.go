// A chat room. Coracle holds the WebSockets, and calls this app only when a client connects, sends a message or leaves.
package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
)

const (
	room       = "room"
	eventsType = "application/websocket-events"
	publishURL = "http://live.coracle.internal/publish/"
)

func main() {
	http.HandleFunc("POST /chat", chat)
	log.Fatal(http.ListenAndServe(":"+cmp.Or(os.Getenv("PORT"), "8080"), nil))
}

// chat handles one event, which is "NAME\r\n" or "NAME LENGTH\r\nCONTENT\r\n".
func chat(response http.ResponseWriter, request *http.Request) {
	body, err := io.ReadAll(request.Body)
	if err != nil || request.Header.Get("Content-Type") != eventsType {
		http.Error(response, "Connect with a WebSocket", http.StatusBadRequest)
		return
	}
	line, content, _ := strings.Cut(string(body), "\r\n")
	response.Header().Set("Content-Type", eventsType)

	switch name, _, _ := strings.Cut(line, " "); name {
	case "OPEN":
		subscribe := fmt.Sprintf(`c:{"type":"subscribe","channel":%q}`, room)
		response.Header().Set("Sec-WebSocket-Extensions", "grip")
		fmt.Fprintf(response, "OPEN\r\nTEXT %x\r\n%s\r\n", len(subscribe), subscribe)
	case "TEXT":
		sender := cmp.Or(request.URL.Query().Get("name"), "anonymous")
		if err := publish(map[string]string{"name": sender, "text": strings.TrimSuffix(content, "\r\n")}); err != nil {
			log.Print(err)
			http.Error(response, "failed to publish", http.StatusBadGateway)
		}
	}
}

func publish(message any) error {
	content, err := json.Marshal(message)
	if err != nil {
		return err
	}
	item := map[string]any{"channel": room, "ws-message": map[string]string{"content": string(content)}}
	body, err := json.Marshal(map[string]any{"items": []any{item}})
	if err != nil {
		return err
	}

	response, err := http.Post(publishURL, "application/json", bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		return fmt.Errorf("failed to publish: %s", response.Status)
	}
	return nil
}
