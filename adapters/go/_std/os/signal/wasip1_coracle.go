package signal

// WASI has no signals, and the loop that waits for one would spin.
func init() {
	watchSignalLoop = nil
}
