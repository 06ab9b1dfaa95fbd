// Reads the app's files from the image.

import { type Descriptor, getDirectories } from "wasi:filesystem/preopens@0.2.0";
import { concat, decodeUtf8 } from "../web/bytes.ts";
import { drop, errorPayload } from "./bindings.ts";

const READ_SIZE = 1n << 20n;

/** Returns the text of a file, given its absolute path. */
export function readFile(path: string): string {
  const directories = getDirectories();
  let file: Descriptor | undefined;
  try {
    const root = directories.find(([, name]) => name === "/")?.[0];
    if (!root) throw new Error(`failed to read ${path}: the root directory is not mounted`);
    file = root.openAt({ symlinkFollow: true }, path.slice(1), {}, { read: true });

    const chunks: Uint8Array[] = [];
    for (let offset = 0; ;) {
      const [bytes] = file.read(READ_SIZE, BigInt(offset));
      if (bytes.length === 0) return decodeUtf8(concat(chunks));
      chunks.push(bytes);
      offset += bytes.length;
    }
  } catch (error) {
    throw new Error(`failed to read ${path}: ${errorPayload(error)}`);
  } finally {
    if (file) drop(file);
    for (const [directory] of directories) drop(directory);
  }
}
