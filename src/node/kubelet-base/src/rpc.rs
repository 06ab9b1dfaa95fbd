//! The errors of calls to the runtime and to plugins.

/// A failed gRPC call, displayed by [`rpc_error`].
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", rpc_error(.0))]
pub struct RpcError(pub tonic::Status);

/// Formats a gRPC error like grpc-go, which is the form that users search for.
pub fn rpc_error(status: &tonic::Status) -> String {
    let code = match status.code() {
        tonic::Code::Ok => "OK",
        tonic::Code::Cancelled => "Canceled",
        tonic::Code::Unknown => "Unknown",
        tonic::Code::InvalidArgument => "InvalidArgument",
        tonic::Code::DeadlineExceeded => "DeadlineExceeded",
        tonic::Code::NotFound => "NotFound",
        tonic::Code::AlreadyExists => "AlreadyExists",
        tonic::Code::PermissionDenied => "PermissionDenied",
        tonic::Code::ResourceExhausted => "ResourceExhausted",
        tonic::Code::FailedPrecondition => "FailedPrecondition",
        tonic::Code::Aborted => "Aborted",
        tonic::Code::OutOfRange => "OutOfRange",
        tonic::Code::Unimplemented => "Unimplemented",
        tonic::Code::Internal => "Internal",
        tonic::Code::Unavailable => "Unavailable",
        tonic::Code::DataLoss => "DataLoss",
        tonic::Code::Unauthenticated => "Unauthenticated",
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpc_errors_are_formatted_like_grpc_go() {
        let status = tonic::Status::failed_precondition("privileged is not possible");
        assert_eq!(rpc_error(&status), "rpc error: code = FailedPrecondition desc = privileged is not possible");
    }
}
