//! Published test vectors, limits, and interoperability with OpenSSL.

use std::{fs, path::Path, process::Command, sync::atomic::Ordering};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::future::join_all;

use super::{
    operations::{CurveKey, RsaKey},
    *,
};
use crate::testing::TestContainer;

/// The payload of the tokens in appendix A of RFC 7515.
const JWS_PAYLOAD: &str =
    "eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";

fn base64(text: &str) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(text).expect("base64url")
}

fn bytes(text: &str) -> Vec<u8> {
    hex::decode(text).expect("hex")
}

fn is_over_limit<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::LimitExceeded(_)))
}

#[test]
fn pbkdf2_gives_the_vectors_of_rfc_6070_and_rfc_7914() {
    let long = ("passwordPASSWORDpassword", "saltSALTsaltSALTsaltSALTsaltSALTsalt");
    for (hash, (password, salt), iterations, expected) in [
        (Hash::Sha1, ("password", "salt"), 1, "0c60c80f961f0e71f3a9b524af6012062fe037a6"),
        (Hash::Sha1, ("password", "salt"), 2, "ea6c014dc72d6f8ccd1ed92ace1d41f0d8de8957"),
        (Hash::Sha1, ("password", "salt"), 4096, "4b007901b765489abead49d926f721d065a429c1"),
        (Hash::Sha1, long, 4096, "3d2eec4fe41c849b80c8d83662c0e44a8b291a964cf2f07038"),
        (Hash::Sha1, ("pass\0word", "sa\0lt"), 4096, "56fa6aa75548099dcc37d7f03425e0c3"),
        (
            Hash::Sha256,
            ("passwd", "salt"),
            1,
            "55ac046e56e3089fec1691c22544b605f94185216dde0465e68b9d57c20dacbc\
             49ca9cccf179b645991664b39d77ef317c71b845b1e30bd509112041d3a19783",
        ),
        (
            Hash::Sha256,
            ("Password", "NaCl"),
            80_000,
            "4ddcd8f60b98be21830cee5ef22701f9641a4418d04c0414aeff08876b34ab56\
             a1d425a1225833549adb841b51c9b3176a272bdebba1d078478f62b397f33c8d",
        ),
    ] {
        let expected = bytes(expected);
        let derived = passwords::pbkdf2(hash, password.as_bytes(), salt.as_bytes(), iterations, expected.len() as u32);
        assert_eq!(derived, Ok(expected), "{password} with {iterations} iterations");
    }
}

#[test]
fn scrypt_gives_the_vectors_of_rfc_7914() {
    for (password, salt, (n, r, p), expected) in [
        (
            "",
            "",
            (16, 1, 1),
            "77d6576238657b203b19ca42c18a0497f16b4844e3074ae8dfdffa3fede21442\
             fcd0069ded0948f8326a753a0fc81f17e8d3e0fb2e0d3628cf35e20c38d18906",
        ),
        (
            "password",
            "NaCl",
            (1024, 8, 16),
            "fdbabe1c9d3472007856e7190d01e9fe7c6ad7cbc8237830e77376634b373162\
             2eaf30d92e22a3886ff109279d9830dac727afb94a83ee6d8360cbdfa2cc0640",
        ),
        (
            "pleaseletmein",
            "SodiumChloride",
            (16_384, 8, 1),
            "7023bdcb3afd7348461c06cd81fd38ebfda8fbba904f8e3ea9b543f6545da1f2\
             d5432955613f0fcf62d49705242a9af9e61e85dc0d651e40dfcf017b45575887",
        ),
    ] {
        let scrypt = Scrypt::new(n, r, p).expect("valid parameters");
        assert_eq!(scrypt.derive(password.as_bytes(), salt.as_bytes(), 64), Ok(bytes(expected)), "{password}");
    }
}

/// These need 1 GiB and several seconds.
#[test]
fn largest_vectors_of_the_rfcs_are_within_the_limits() {
    let derived = passwords::pbkdf2(Hash::Sha1, b"password", b"salt", 16_777_216, 20);
    assert_eq!(derived, Ok(bytes("eefe3d61cd4da4e4e9945b3d6ba2158c2634e984")));

    let derived = Scrypt::new(1_048_576, 8, 1).and_then(|it| it.derive(b"pleaseletmein", b"SodiumChloride", 32));
    assert_eq!(derived, Ok(bytes("2101cb9b6a511aaeaddbbe09cf70f881ec568d574a2ffd4dabe5ee9820adaa47")));
}

#[test]
fn bcrypt_gives_the_vectors_of_openwall() {
    let long = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789chars after 72 are ignored";
    for (password, hash) in [
        ("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"),
        ("", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.7uG0VCzI2bS7j6ymqJi9CdcdxiRTWNy"),
        (long, "$2a$05$abcdefghijklmnopqrstuu5s2v8.iXieOjg/.AySBTTZIIVFJeBui"),
    ] {
        assert_eq!(passwords::bcrypt(password.as_bytes(), hash).as_deref(), Ok(hash));
        assert_eq!(passwords::bcrypt(password.as_bytes(), &hash[..29]).as_deref(), Ok(hash));
    }

    for setting in ["", "$2b$05$short", "$2x$05$CCCCCCCCCCCCCCCCCCCCC.", "$2b$03$CCCCCCCCCCCCCCCCCCCCC.", "$2b$05é"] {
        assert!(matches!(passwords::bcrypt(b"", setting), Err(Error::InvalidParameters(_))), "{setting}");
    }
}

#[test]
fn excessive_work_is_rejected() {
    assert!(is_over_limit(&passwords::pbkdf2(Hash::Sha256, b"", b"", u32::MAX, 32)));
    assert!(is_over_limit(&passwords::pbkdf2(Hash::Sha256, b"", b"", 1 << 24, 33)));
    assert!(is_over_limit(&passwords::pbkdf2(Hash::Sha256, b"", b"", 1, u32::MAX)));
    assert!(is_over_limit(&passwords::pbkdf2(Hash::Sha256, b"", &vec![0; 1 << 20], 1, 32)));
    assert!(is_over_limit(&Scrypt::new(1 << 63, 8, 1)));
    assert!(is_over_limit(&Scrypt::new(2, u32::MAX, u32::MAX)));
    assert!(is_over_limit(&passwords::bcrypt(b"", "$2b$31$CCCCCCCCCCCCCCCCCCCCC.")));

    for (n, r, p) in [(0, 1, 1), (1, 1, 1), (3, 1, 1), (2, 0, 1), (1 << 63, 1, 0), (1 << 16, 1, 1)] {
        assert!(matches!(Scrypt::new(n, r, p), Err(Error::InvalidParameters(_))), "{n} {r} {p}");
    }
}

#[tokio::test]
async fn hashes_take_turns_within_the_memory_limit() {
    let container = TestContainer::new();
    container.host.set_memory_limit(3 << 19);
    let crypto = Crypto::configure(&container.context(), &container.dyn_host()).expect("no configuration");
    let hash = async |n| {
        let scrypt = Scrypt::new(n, 8, 1).expect("valid parameters");
        crypto.hash_password(scrypt.memory_bytes(), move || scrypt.derive(b"", b"", 32)).await.expect("no trap")
    };

    // Each needs 1 MiB.
    assert!(join_all([1024; 8].map(hash)).await.iter().all(Result::is_ok));
    assert!(is_over_limit(&hash(2048).await));

    assert_eq!(container.host.reserved(), 0);
    assert_eq!(container.host.metered_threads.load(Ordering::Relaxed), 9);
}

#[test]
fn rs256_token_of_rfc_7515_is_verified() {
    let n = base64(
        "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMs\
         D1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdV\
         MTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ",
    );
    let signature = base64(
        "cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZ\
         cAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-e\
         OkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw",
    );
    let message = format!("eyJhbGciOiJSUzI1NiJ9.{JWS_PAYLOAD}");
    let verify = |scheme, n: &[u8], e: &[u8]| {
        rsa::verify(scheme, &RsaKey { n: n.to_vec(), e: e.to_vec(), secret: None }, message.as_bytes(), &signature)
    };
    let rs256 = Scheme::RsaPkcs1(Hash::Sha256);
    let e = [1, 0, 1];

    assert_eq!(verify(rs256, &n, &e), Ok(true));
    assert_eq!(verify(rs256, &[&[0], &n[..]].concat(), &e), Ok(true));
    assert_eq!(verify(Scheme::RsaPss(Hash::Sha256), &n, &e), Ok(false));
    assert!(matches!(verify(rs256, &n[128..], &e), Err(Error::Unsupported(_))));
    assert!(matches!(verify(rs256, &n, &[1]), Err(Error::InvalidKey(_))));
    assert!(matches!(verify(Scheme::Ed25519, &n, &e), Err(Error::InvalidKey(_))));
}

#[test]
fn ecdsa_gives_the_vector_of_rfc_6979() {
    let secret = bytes("c9afa9d845ba75166b5c215767b1d6934e50c3db36e89b127b8a622b120f6721");
    let key = curves::from_secret(Curve::P256, &secret).expect("a valid key");
    let expected = "efd48b2aacb6a8fd1140dd9cd45e81d69d2c877b56aaf991c34d0ea84eaf3716\
                    f7cb1c942d657c41d436c7a1b6e29f65f3e900dbb9aff4064dc4ab2f843acda8";

    assert_eq!(curves::sign(Scheme::Ecdsa(Hash::Sha256), &key, b"sample"), Ok(bytes(expected)));
}

#[test]
fn es256_token_of_rfc_7515_is_verified() {
    let x = base64("f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU");
    let y = base64("x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0");
    let key = curves::from_point(Curve::P256, &[&[4], &x[..], &y[..]].concat()).expect("a valid key");
    let signature = base64("DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q");
    let message = format!("eyJhbGciOiJFUzI1NiJ9.{JWS_PAYLOAD}");
    let verify = |signature: &[u8]| curves::verify(Scheme::Ecdsa(Hash::Sha256), &key, message.as_bytes(), signature);

    assert_eq!([&signature[..], &signature[1..], &[0; 64]].map(verify), [Ok(true), Ok(false), Ok(false)]);
    assert!(curves::from_point(Curve::P256, &[&[4], &y[..], &x[..]].concat()).is_err());
}

#[test]
fn ed25519_gives_the_vector_of_rfc_8037() {
    let secret = base64("nWGxne_9WmC6hEr0kuwsxERJxWl7MmkZcDusAxyuf2A");
    let key = curves::from_secret(Curve::Ed25519, &secret).expect("a valid key");
    let message = b"eyJhbGciOiJFZERTQSJ9.RXhhbXBsZSBvZiBFZDI1NTE5IHNpZ25pbmc";
    let signature = base64("hgyY0il_MGCjP0JzlnLWG1PPOt7-09PGcvMg3AIbQR6dWbhijcNR4ki4iylGjg5BhVsPt9g7sVvpAr_MuM0KAg");

    assert_eq!(key.point, base64("11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"));
    assert_eq!(curves::verify(Scheme::Ed25519, &key, message, &signature), Ok(true));
    assert_eq!(curves::sign(Scheme::Ed25519, &key, message), Ok(signature));
}

#[test]
fn generated_key_signs_and_its_parts_must_match() {
    let ecdsa = [Curve::P256, Curve::P384, Curve::P521].map(|curve| (curve, Scheme::Ecdsa(Hash::Sha256)));
    for (curve, scheme) in ecdsa.into_iter().chain([(Curve::Ed25519, Scheme::Ed25519)]) {
        let [key, other] = [curve; 2].map(|curve| curves::generate(curve).expect("a key"));
        let signature = curves::sign(scheme, &key, b"message").expect("a signature");

        assert_eq!(curves::verify(scheme, &key, b"message", &signature), Ok(true), "{curve:?}");
        assert_eq!(curves::verify(scheme, &other, b"message", &signature), Ok(false), "{curve:?}");
        assert!(curves::normalize(&CurveKey { point: other.point, ..key }).is_err(), "{curve:?}");
    }
}

/// Runs OpenSSL in `dir`, and returns its output.
fn openssl(dir: &Path, arguments: &str) -> Vec<u8> {
    let output = Command::new("openssl").args(arguments.split(' ')).current_dir(dir).output().expect("run openssl");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
fn keys_and_rsa_signatures_are_those_of_openssl() {
    test_support::skip_unless!(Command::new("openssl").arg("version").output().is_ok(), "openssl is not installed");
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path();
    fs::write(dir.join("message"), "message").expect("a file");

    let nist = ["P-256", "P-384", "P-521"].map(|curve| format!("EC -pkeyopt ec_paramgen_curve:{curve}"));
    for algorithm in nist.iter().map(String::as_str).chain(["ED25519", "RSA"]) {
        openssl(dir, &format!("genpkey -out key -algorithm {algorithm}"));
        let pkcs8 = openssl(dir, "pkcs8 -topk8 -nocrypt -in key -outform DER");
        let spki = openssl(dir, "pkey -pubout -in key -outform DER");

        let private = key_formats::decode(KeyFormat::Pkcs8, &pkcs8).expect("a private key");
        let public = key_formats::decode(KeyFormat::Spki, &spki).expect("a public key");
        assert_eq!(key_formats::encode(KeyFormat::Pkcs8, &private), Ok(pkcs8), "{algorithm}");
        assert_eq!(key_formats::encode(KeyFormat::Spki, &private).as_ref(), Ok(&spki), "{algorithm}");
        assert_eq!(key_formats::encode(KeyFormat::Spki, &public), Ok(spki), "{algorithm}");
        assert_eq!(key_formats::encode(KeyFormat::Pkcs8, &public), Err(Error::not_private()), "{algorithm}");

        let Key::Rsa(key) = private else { continue };
        let signature = rsa::sign(Scheme::RsaPkcs1(Hash::Sha512), &key, b"message");
        assert_eq!(signature, Ok(openssl(dir, "dgst -sha512 -sign key message")));

        let signature = rsa::sign(Scheme::RsaPss(Hash::Sha384), &key, b"message").expect("a signature");
        fs::write(dir.join("signature"), signature).expect("a file");
        let padding = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
        openssl(dir, &format!("dgst -sha384 {padding} -prverify key -signature signature message"));
    }
}

mod fuzz {
    use fuzzer::Fuzzer;

    use super::*;

    #[test]
    fn crypto_keys() {
        let curves = [(Curve::P256, [1; 32]), (Curve::Ed25519, [2; 32])];
        let keys = curves.map(|(curve, secret)| Key::Curve(curves::from_secret(curve, &secret).expect("a key")));
        let rsa = Key::Rsa(RsaKey { n: vec![0xff; 256], e: vec![3], secret: None });
        let formats = [KeyFormat::Spki, KeyFormat::Pkcs8];
        let seeds = keys.iter().chain([&rsa]).flat_map(|key| formats.map(|format| key_formats::encode(format, key)));

        Fuzzer::new("crypto_keys", seeds.flatten()).iterations(300).run(|der| {
            let decode = |format| key_formats::decode(format, der).map(|key| (format, key));
            let (format, key) =
                decode(KeyFormat::Spki).or_else(|_| decode(KeyFormat::Pkcs8)).map_err(|error| error.to_string())?;

            let encoded = key_formats::encode(format, &key).expect("a decoded key is valid");
            assert_eq!(key_formats::decode(format, &encoded), Ok(key));
            Ok(())
        });
    }
}
