//! Template hashes, as used in ReplicaSet and ControllerRevision names.

use component_base::entropy::safe_encode;
use serde::Serialize;

/// Returns the 32-bit FNV-1a hash of `value` as JSON and the collision count, encoded like `rand.SafeEncodeString`.
pub fn of<T: Serialize>(value: &T, collision_count: Option<i32>) -> String {
    // Serialization cannot fail for a value that was deserialized from JSON.
    let bytes = serde_json::to_vec(value).unwrap_or_default();
    let collisions = collision_count.map(|count| i64::from(count).to_le_bytes());
    let bytes = bytes.iter().chain(collisions.iter().flatten());
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    safe_encode(hash.to_string().as_bytes())
}

/// Returns the 32-bit FNV-1 hash of a string, encoded like `rand.SafeEncodeString`.
pub fn of_str(text: &str) -> String {
    let hash = text.bytes().fold(0x811c_9dc5_u32, |hash, byte| hash.wrapping_mul(0x0100_0193) ^ u32::from(byte));
    safe_encode(hash.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_uses_safe_alphabet_and_depends_on_collision_count() {
        assert_eq!(safe_encode(b"0123456789"), "456789bcdf");
        let names: Vec<_> = [None, Some(1), Some(2)].map(|count| of(&"template", count)).to_vec();
        assert!(names.iter().all(|name| name.bytes().all(|byte| b"456789bcdf".contains(&byte))));
        assert!(names[0] != names[1] && names[1] != names[2]);
        assert_eq!(of(&"template", Some(1)), names[1]);
    }
}
