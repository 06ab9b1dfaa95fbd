// `bcryptjs` and `bcrypt`, on the host's implementation. The first is too slow to interpret, and the second is an addon.

import { passwordHashes } from "coracle:crypto-host";

type Password = string | Uint8Array;
type Callback<T> = (error: Error | null, result?: T) => void;

const DEFAULT_ROUNDS = 10;
const MIN_ROUNDS = 4;
const MAX_ROUNDS = 31;
const SALT_BYTES = 16;
const MAX_PASSWORD_BYTES = 72;
const SETTING_LENGTH = 29;
const HASH_LENGTH = 60;
const BASE64 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const BCRYPT_BASE64 = "./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/** The second argument is the minor version for `bcrypt`, and unused by `bcryptjs`. */
export function genSaltSync(rounds?: number, minor?: unknown): string {
  const requested = rounds || DEFAULT_ROUNDS;
  if (!Number.isInteger(requested)) throw new Error(`Illegal arguments: ${typeof rounds} rounds`);

  const cost = String(Math.min(Math.max(requested, MIN_ROUNDS), MAX_ROUNDS)).padStart(2, "0");
  const salt = encodeBase64(crypto.getRandomValues(new Uint8Array(SALT_BYTES)), SALT_BYTES);
  return `$2${minor === "a" ? "a" : "b"}$${cost}$${salt}`;
}

export function hashSync(password: Password, salt: string | number = DEFAULT_ROUNDS): string {
  const setting = typeof salt === "number" ? genSaltSync(salt) : checkString(salt);
  return passwordHashes().bcrypt(toBytes(password), setting.slice(0, SETTING_LENGTH));
}

export function compareSync(password: Password, hash: string): boolean {
  const bytes = toBytes(password);
  if (checkString(hash).length !== HASH_LENGTH) return false;

  // The time must not depend on where the hashes differ.
  const actual = hashSync(bytes, hash);
  let difference = 0;
  for (let index = 0; index < HASH_LENGTH; index++) difference |= actual.charCodeAt(index) ^ hash.charCodeAt(index);
  return difference === 0;
}

export function genSalt(...args: unknown[]): Promise<string> | undefined {
  const [rounds, minor] = args.filter((argument) => typeof argument !== "function");
  const callback = args.find((argument) => typeof argument === "function");
  return settle(() => genSaltSync(rounds as number, minor), callback as Callback<string>);
}

export function hash(password: Password, salt: string | number, callback?: Callback<string>) {
  return settle(() => hashSync(password, salt), callback);
}

export function compare(password: Password, hash: string, callback?: Callback<boolean>) {
  return settle(() => compareSync(password, hash), callback);
}

export function getRounds(hash: string): number {
  return Number.parseInt(checkString(hash).split("$")[2] ?? "", 10);
}

export function getSalt(hash: string): string {
  if (checkString(hash).length !== HASH_LENGTH) throw new Error(`Illegal hash length: ${hash.length}`);
  return hash.slice(0, SETTING_LENGTH);
}

export function truncates(password: Password): boolean {
  return toBytes(password).length > MAX_PASSWORD_BYTES;
}

export function encodeBase64(bytes: ArrayLike<number>, length: number): string {
  return translate(Uint8Array.from(bytes).slice(0, length).toBase64({ omitPadding: true }), BASE64, BCRYPT_BASE64);
}

export function decodeBase64(text: string, length: number): number[] {
  return [...Uint8Array.fromBase64(translate(text, BCRYPT_BASE64, BASE64)).slice(0, length)];
}

/** A fallback is for hosts without Web Crypto. */
export function setRandomFallback(): void {}

/** Returns a promise of the result, unless there is a callback for it. */
function settle<T>(work: () => T, callback: Callback<T> | undefined): Promise<T> | undefined {
  const result = new Promise<T>((resolve) => resolve(work()));
  if (!callback) return result;
  result.then((value) => callback(null, value), callback).catch(reportError);
  return undefined;
}

function translate(text: string, from: string, to: string): string {
  return Array.from(text, (character) => to[from.indexOf(character)]).join("");
}

function toBytes(password: Password): Uint8Array {
  return password instanceof Uint8Array ? password : new TextEncoder().encode(checkString(password));
}

function checkString(value: unknown): string {
  if (typeof value === "string") return value;
  throw new Error(`Illegal arguments: expected a string, but got ${typeof value}`);
}

export default {
  compare,
  compareSync,
  decodeBase64,
  encodeBase64,
  genSalt,
  genSaltSync,
  getRounds,
  getSalt,
  hash,
  hashSync,
  setRandomFallback,
  truncates,
};
