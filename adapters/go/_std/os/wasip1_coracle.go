package os

// coraclePort is the container's HTTP port. The linker sets it.
var coraclePort string

// The builder makes Exit call this, because the preview 1 adapter turns every code but 0 into 1.
//
//go:wasmimport wasi:cli/exit@0.2.12 exit-with-code
func coracleExit(code uint32)

// Prepares the process before the app's package variables are initialized. An image may have no /app, and the root may
// be read-only, so a failure is left to the code that needs the directory.
func init() {
	if directory := Getenv("PWD"); directory == "" || directory == "/" {
		if Chdir("/app") == nil {
			Setenv("PWD", "/app")
		}
	}
	Mkdir(TempDir(), 0o777)

	if Getenv("PORT") == "" {
		Setenv("PORT", coraclePort)
	}
	if len(Args) == 0 {
		Args = []string{"app"}
	}
}
