use std::{fs, path::PathBuf, process::Command};

use tempfile::TempDir;

use super::{KeyError, PublicKeys};

const MESSAGE: &[u8] = b"a message";
const P256: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-384";
const SHA256: &str = "dgst -sha256 -sign key message";

/// A key pair that OpenSSL generates and signs with.
struct Signer(TempDir);

impl Signer {
    fn new(options: &str) -> Self {
        let signer = Self(tempfile::tempdir().unwrap());
        fs::write(signer.path("message"), MESSAGE).unwrap();
        signer.openssl(&format!("genpkey -out key {options}"));
        signer.openssl("pkey -in key -pubout -out public");
        signer
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn openssl(&self, arguments: &str) -> Vec<u8> {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    fn public_keys(&self) -> Result<PublicKeys, KeyError> {
        PublicKeys::from_pem(&fs::read_to_string(self.path("public")).unwrap())
    }
}

#[test]
fn verifies_signatures_of_openssl() {
    for (options, command) in [
        (P256, SHA256),
        (P384, SHA256),
        (P384, "dgst -sha384 -sign key message"),
        ("-algorithm RSA -pkeyopt rsa_keygen_bits:2048", SHA256),
        ("-algorithm ED25519", "pkeyutl -sign -rawin -inkey key -in message"),
    ] {
        let signer = Signer::new(options);
        let signature = signer.openssl(command);
        let keys = signer.public_keys().unwrap();

        assert!(keys.verify(MESSAGE, &signature), "{options}");
        assert!(!keys.verify(b"another message", &signature), "{options}");
        assert!(!keys.verify(MESSAGE, &signature[1..]), "{options}");
        assert!(!keys.verify(MESSAGE, b""), "{options}");
    }
}

#[test]
fn accepts_any_listed_key_and_no_other() {
    let signers = [Signer::new(P256), Signer::new(P384), Signer::new(P256)];
    let keys = PublicKeys::read(&[signers[0].path("public"), signers[1].path("public")]).unwrap();
    let keys = PublicKeys::from_pem(&keys.to_pem()).unwrap();

    assert_eq!(signers.map(|signer| keys.verify(MESSAGE, &signer.openssl(SHA256))), [true, true, false]);
}

#[test]
fn rejects_weak_and_unsupported_keys() {
    for options in [
        "-algorithm RSA -pkeyopt rsa_keygen_bits:1024",
        "-algorithm EC -pkeyopt ec_paramgen_curve:secp256k1",
        "-algorithm EC -pkeyopt ec_paramgen_curve:P-521",
        "-algorithm X25519",
    ] {
        assert!(matches!(Signer::new(options).public_keys(), Err(KeyError::Unsupported)), "{options}");
    }
}

#[test]
fn rejects_files_without_a_public_key() {
    let signer = Signer::new(P256);
    let cause = |name| match PublicKeys::read(&[signer.path("public"), signer.path(name)]) {
        Err(KeyError::File { path, source }) if path == signer.path(name) => *source,
        other => panic!("{other:?}"),
    };

    assert!(matches!(cause("key"), KeyError::Label(label) if label == "PRIVATE KEY"));
    assert!(matches!(cause("message"), KeyError::Empty));
    assert!(matches!(cause("missing"), KeyError::Io(_)));
    assert!(matches!(PublicKeys::read(&[]), Err(KeyError::Empty)));
}
