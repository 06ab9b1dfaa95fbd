//! JSON patch (RFC 6902), with limits on the result. Without them, 30 `copy` operations make an object a billion times
//! larger, and a series of `add` operations nests it until the stack overflows.

use json_patch::{AddOperation, CopyOperation, MoveOperation, Patch, PatchError, PatchOperation, ReplaceOperation};
use serde_json::Value;

/// Maximum total size of the values that a patch copies, as in Kubernetes. Moves to a deeper level count too.
const COPIED_BYTES_MAX: usize = 3 << 20;
/// The deepest nesting that `serde_json` decodes.
const DEPTH_MAX: usize = 127;

/// Applies a patch; `None` if it is malformed, an operation fails or a limit is exceeded.
pub fn apply(object: &Value, patch: &Value) -> Option<Value> {
    let Patch(operations) = serde_json::from_value(patch.clone()).ok()?;
    let mut patched = object.clone();
    let mut copied_bytes = 0;
    for operation in operations {
        let (value, is_copied) = match &operation {
            PatchOperation::Add(add) => (&add.value, false),
            PatchOperation::Replace(replace) => (&replace.value, false),
            PatchOperation::Copy(CopyOperation { from, .. }) => (patched.pointer(from.as_str())?, true),
            PatchOperation::Move(MoveOperation { from, path }) if path.count() > from.count() => {
                (patched.pointer(from.as_str())?, true)
            }
            PatchOperation::Move(_) | PatchOperation::Remove(_) | PatchOperation::Test(_) => (&Value::Null, false),
        };

        if is_copied {
            copied_bytes += value.to_string().len();
        }
        if copied_bytes > COPIED_BYTES_MAX || operation.path().count() + depth(value) > DEPTH_MAX {
            return None;
        }
        apply_operation(&mut patched, operation).ok()?;
    }
    Some(patched)
}

/// Applies the patch of an admission webhook or policy, without limits.
pub fn apply_trusted(object: &Value, Patch(operations): Patch) -> Result<Value, PatchError> {
    let mut patched = object.clone();
    for (index, operation) in operations.into_iter().enumerate() {
        if let Err(mut error) = apply_operation(&mut patched, operation) {
            error.operation = index;
            return Err(error);
        }
    }
    Ok(patched)
}

/// Unlike the RFC, Kubernetes treats a missing member of an object as null in `replace` and `test`, and clients depend on that.
fn apply_operation(object: &mut Value, operation: PatchOperation) -> Result<(), PatchError> {
    let path = operation.path();
    let parent = path.parent().and_then(|parent| object.pointer(parent.as_str()));
    let is_missing_member = parent.is_some_and(Value::is_object) && object.pointer(path.as_str()).is_none();

    let operation = match operation {
        PatchOperation::Replace(ReplaceOperation { path, value }) if is_missing_member => {
            PatchOperation::Add(AddOperation { path, value })
        }
        PatchOperation::Test(test) if is_missing_member && test.value.is_null() => return Ok(()),
        other => other,
    };
    json_patch::patch_unsafe(object, &[operation])
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn repeated(operations: &[Value], times: usize) -> Option<Value> {
        apply(&json!({"a": [1]}), &std::iter::repeat_n(operations, times).flatten().cloned().collect())
    }

    #[test]
    fn missing_member_can_be_replaced_and_equals_null() {
        let once = |op: &str, path: &str, value: Value| repeated(&[json!({"op": op, "path": path, "value": value})], 1);
        assert_eq!(once("replace", "/b", json!(2)), Some(json!({"a": [1], "b": 2})));
        assert_eq!(once("test", "/b", Value::Null), Some(json!({"a": [1]})));

        assert_eq!(once("replace", "/b/c", json!(2)), None, "the parent must exist");
        assert_eq!(once("replace", "/a/1", json!(2)), None, "an array item must exist");
        assert_eq!(once("test", "/b", json!(2)), None);
    }

    #[test]
    fn copies_are_limited() {
        let double = [json!({"op": "copy", "from": "/a", "path": "/a/-"})];
        assert_eq!(repeated(&double, 2), Some(json!({"a": [1, [1], [1, [1]]]})));
        assert_eq!(repeated(&double, 60), None);
    }

    #[test]
    fn result_is_always_decodable() {
        let wrap = [
            json!({"op": "add", "path": "/b", "value": []}),
            json!({"op": "move", "from": "/a", "path": "/b/0"}),
            json!({"op": "move", "from": "/b", "path": "/a"}),
        ];
        let deepest = repeated(&wrap, DEPTH_MAX - 2).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&deepest.to_string()).unwrap(), deepest);
        assert_eq!(repeated(&wrap, DEPTH_MAX - 1), None);
    }
}
