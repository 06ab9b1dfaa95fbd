package net

import "context"

// The network of wasip1 is in memory. It has no DNS server, but a server may listen on localhost.
func init() {
	type lookup = func(context.Context, string, string) ([]IPAddr, error)

	testHookLookupIP = func(_ context.Context, _ lookup, _, host string) ([]IPAddr, error) {
		if host == "localhost" {
			return []IPAddr{{IP: IPv4(127, 0, 0, 1)}}, nil
		}
		return nil, &DNSError{Name: host, Err: "a Go component has no sockets; only net/http reaches other hosts"}
	}
}
