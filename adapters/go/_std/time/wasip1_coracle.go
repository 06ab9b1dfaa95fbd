package time

import (
	"syscall"
	_ "time/tzdata" // An image has no zoneinfo files.
)

// As on Unix, TZ names the local time zone, and an unknown name means UTC.
func init() {
	name, _ := syscall.Getenv("TZ")
	if name != "" && name[0] == ':' {
		name = name[1:]
	}
	if location, err := LoadLocation(name); name != "" && err == nil {
		Local = location
	}
}
