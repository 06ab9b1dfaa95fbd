/** A failure that the user can mend. The client prints it after `failed to build: `. */
export class BuildError extends Error {
  unsupported = false;
}

/** The app needs something that a component lacks, so the client explains how to run it as a Linux container. */
export class UnsupportedError extends BuildError {
  unsupported = true;
}
