"""The builder's errors."""


class BuildError(Exception):
    """`is_unsupported` means that the app needs another target: Linux instead of Wasm, or else a Dockerfile."""

    def __init__(self, message: str, *, is_unsupported: bool = False) -> None:
        super().__init__(message)
        self.is_unsupported = is_unsupported

    def response(self) -> dict[str, object]:
        return {"error": str(self), "unsupported": self.is_unsupported}


class ResolutionError(BuildError):
    """No versions of the dependencies suit the guest's Python."""


class CompilationError(BuildError):
    """A Rust extension does not compile. The message is cargo's output."""


class PythonVersionError(BuildError):
    """The dependencies of a Linux image can be installed only for another version of Python."""

    def __init__(self, cause: str, version: str) -> None:
        super().__init__(f"{cause}; put {version} in .python-version", is_unsupported=True)
        self.version = version

    def response(self) -> dict[str, object]:
        return {**super().response(), "suggested_version": self.version}
