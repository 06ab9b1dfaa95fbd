"""The builder's error."""


class BuildError(Exception):
    """`is_unsupported` means that the app needs a Linux container."""

    def __init__(self, message: str, *, is_unsupported: bool = False) -> None:
        super().__init__(message)
        self.is_unsupported = is_unsupported
