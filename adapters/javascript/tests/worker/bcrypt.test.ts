// The replacement of `bcryptjs` and `bcrypt`. bcryptjs 3.0.3 has made the hashes.

import native from "bcrypt";
import bcrypt, { compare, compareSync, genSalt, hash, hashSync } from "bcryptjs";
import { equal, fails, test } from "./harness.ts";

const HASH = "$2b$04$JRaxDU8GU.OjDn7eR2Bo7.HOX28uNfMObxChY4hayhnk4MqKW7i.G";
const LONG_HASH = "$2b$04$MSJHtSRh56gDaJ.AcZGpMOt50l4Vd9HxEvrKr9w6n7YOztuZTiT9S";

test("each version of a hash is reproduced from its salt", () => {
  const hashes = {
    "correct horse": HASH,
    "": "$2a$04$oWauxSPI7bmvZotfYIKwN.7bWR1Gmwi8d3prRsY3PryW6wdyuzErm",
    "pässwörd🔑": "$2y$04$n9TOsZgG9jQWlt5j54L5cO6o5agJUYws5fEOwsgXuOEFjt3X9TShG",
    "a\0b": "$2b$04$xSrm7bpwrY8wiYuln.bvbulLQWuTsgai2DqzBHLnnS4J.30EWLhfe",
  };
  for (const [password, expected] of Object.entries(hashes)) {
    equal(hashSync(password, bcrypt.getSalt(expected)), expected);
  }
});

test("only the right password and the whole hash match", async () => {
  equal(await native.compare("correct horse", HASH), true);
  equal(await compare("wrong horse", HASH), false);
  equal(await compare("correct horse", HASH.slice(0, 29)), false);
  equal(await compare("", ""), false);
});

test("only the first 72 bytes count", () => {
  const passwords = [71, 72, 73].map((length) => "x".repeat(length));

  equal(
    passwords.map((password) => compareSync(password, LONG_HASH)),
    [false, true, true],
  );
  equal(passwords.map(bcrypt.truncates), [false, false, true]);
});

test("each hash has a new salt", async () => {
  const first = (await hash("password", 4)) ?? "";

  equal([bcrypt.getRounds(first), compareSync("password", first)], [4, true]);
  equal(first === hashSync("password", 4), false);
});

test("a salt has 10 rounds by default, and at least 4", async () => {
  equal(/^\$2b\$10\$[./A-Za-z\d]{21}[.Oeu]$/.test((await genSalt()) ?? ""), true);
  equal(bcrypt.getRounds(bcrypt.genSaltSync(1)), 4);
});

test("a callback gets the result or the error", async () => {
  const call = (start: (callback: (...results: unknown[]) => void) => void) =>
    new Promise<unknown[]>((resolve) => start((...results) => resolve(results)));

  equal(await call((callback) => compare("correct horse", HASH, callback)), [null, true]);
  equal(String((await call((callback) => genSalt(5, callback)))[1]).slice(0, 7), "$2b$05$");
  equal((await call((callback) => hash("password", "invalid", callback)))[0] instanceof Error, true);
});

test("a missing password or hash is an error", async () => {
  await fails(() => hash(undefined as never, 4), /Illegal arguments/);
  await fails(() => compare("password", null as never), /Illegal arguments/);
});

test("base64 has the alphabet of bcrypt", () => {
  equal(bcrypt.encodeBase64([0, 16, 255, 255, 7], 4), "./B99u");
  equal(bcrypt.decodeBase64("./B99u", 4), [0, 16, 255, 255]);
});
