/** Returns the message of a failed host call, or the name of its WIT error if that has no message. */
export function hostErrorMessage(error: unknown): string {
  const { payload } = error as { payload?: { tag: string; val?: string } };
  return payload ? (payload.val ?? payload.tag.replaceAll("-", " ")) : String(error);
}
