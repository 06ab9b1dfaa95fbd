use std::{fs, os::unix::fs::PermissionsExt};

use component_base::{Entropy, entropy::SeededEntropy};

use super::*;

/// Samples of format 1. They must never change.
const SAMPLE_KEYS: &[u8] = include_bytes!("../testdata/keys-1");
const SAMPLE_VALUE: &[u8] = include_bytes!("../testdata/value-1.bin");

#[test]
fn sample_of_format_1_decrypts() {
    let keyring = Keyring::decode(SAMPLE_KEYS).unwrap();
    let plaintext = keyring.decrypt(b"/registry/core/secrets/default/sample", SAMPLE_VALUE).unwrap();
    assert_eq!(plaintext, br#"{"kind":"Secret"}"#);
    assert_eq!(keyring.encode().as_bytes(), SAMPLE_KEYS);
}

#[test]
fn values_round_trip_and_every_modification_is_detected() {
    let entropy = SeededEntropy::new(1);
    let key = Key::generate(&entropy);
    let keyring = Keyring::from_iter([Key::generate(&entropy), key.clone()]);

    for length in [0, 1, 15, 16, 63, 64, 65, 300] {
        let mut plaintext = vec![0; length];
        entropy.fill(&mut plaintext);
        let value = key.encrypt(b"here", &plaintext, &entropy);
        assert_eq!(keyring.decrypt(b"here", &value).as_ref(), Ok(&plaintext));
        assert_eq!(keyring.decrypt(b"there", &value), Err(DecryptError::Corrupt));
        assert_eq!(Keyring::default().decrypt(b"here", &value), Err(DecryptError::UnknownKey(key.id())));
        assert_ne!(key.encrypt(b"here", &plaintext, &entropy), value, "nonces must not repeat");

        for index in 0..value.len() {
            let mut modified = value.clone();
            modified[index] ^= 1;
            assert!(keyring.decrypt(b"here", &modified).is_err(), "byte {index} of {length}");
            assert!(keyring.decrypt(b"here", &value[..index]).is_err(), "{index} bytes of {length}");
        }
    }
}

#[test]
fn every_flipped_bit_in_a_key_file_is_detected_or_harmless() {
    for bit in 0..SAMPLE_KEYS.len() * 8 {
        let mut corrupt = SAMPLE_KEYS.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        // The case of a hex digit does not matter.
        if let Ok(keyring) = Keyring::decode(&corrupt) {
            assert_eq!(keyring.encode().as_bytes(), SAMPLE_KEYS, "bit {bit}");
        }
    }
    assert_eq!(Keyring::decode(b"").unwrap_err(), ParseError::Header);
}

#[test]
fn key_file_is_private_and_debug_output_has_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(KEY_FILE);
    assert!(Keyring::read(&path).unwrap().keys().is_empty());

    Keyring::decode(SAMPLE_KEYS).unwrap().write(&path).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let keyring = Keyring::read(&path).unwrap();
    assert_eq!(format!("{keyring:?}"), format!("Keyring([Key({})])", keyring.keys()[0].id()));
}

#[test]
fn data_key_round_trips_values_and_detects_every_modification() {
    let entropy = SeededEntropy::new(1);
    let key = DataKey::new(&[1; DataKey::BYTES]);

    for length in [0, 1, 64, 65] {
        let plaintext = vec![7; length];
        let value = key.encrypt(b"here", &plaintext, &entropy);
        assert_eq!(key.decrypt(b"here", &value).as_ref(), Ok(&plaintext));
        assert_eq!(key.decrypt(b"there", &value), Err(DecryptError::Corrupt));
        assert_eq!(DataKey::new(&[2; DataKey::BYTES]).decrypt(b"here", &value), Err(DecryptError::Corrupt));
        assert_ne!(key.encrypt(b"here", &plaintext, &entropy), value, "nonces must not repeat");

        for index in 0..value.len() {
            let mut modified = value.clone();
            modified[index] ^= 1;
            assert!(key.decrypt(b"here", &modified).is_err(), "byte {index} of {length}");
            assert!(key.decrypt(b"here", &value[..index]).is_err(), "{index} bytes of {length}");
        }
    }
}
