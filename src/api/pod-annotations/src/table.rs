//! The annotations. Each entry has its effect, type, key and values, which `docs/reference/annotations.md` shows in this order.

use std::num::{NonZeroU16, NonZeroU32};

use crate::{Annotation, AppName, Seconds, Size, Text};

macro_rules! annotations {
    ($($(#[doc = $effect:literal])+ $name:ident: $type:ty = $key:literal, $values:literal;)+) => {
        $($(#[doc = $effect])+ pub const $name: Annotation<$type> = Annotation::new($key);)+

        pub(crate) const KEYS: &[&str] = &[$($key),+];
        #[cfg(test)]
        const REFERENCE: &str = concat!($("| `", $key, "` | Pod | ", $values, " |", $($effect,)+ " |\n"),+);
    };
}

annotations! {
    /// Limits the time until an [HTTP component](../apps/wasm.md#http-components) starts its response, or a
    /// [trigger](../apps/triggers.md)'s handler returns
    REQUEST_TIMEOUT_SECONDS: Seconds = "coracle.dev/request-timeout-seconds",
        "Seconds, or `0` for no limit. Default `60` for HTTP and `900` for other triggers";
    /// Lets an HTTP component [keep running](../apps/wasm.md#failed-requests) after its client has disconnected
    DISCONNECT_GRACE_SECONDS: Seconds = "coracle.dev/disconnect-grace-seconds",
        "Seconds; default `1`. `coracle deploy` sets `30` for JavaScript";
    /// Sets how many requests [one instance serves](../apps/wasm.md#instance-reuse)
    REQUESTS_PER_INSTANCE: NonZeroU32 = "coracle.dev/requests-per-instance", "Positive integer; default `1`";
    /// Sets how many of those a [WASI 0.3 instance](../apps/wasm.md#http-components) serves at once
    CONCURRENT_REQUESTS_PER_INSTANCE: NonZeroU32 = "coracle.dev/concurrent-requests-per-instance",
        "Positive integer; default `16`";
    /// Takes the [guest's scheme](../apps/wasm.md#https) from the `X-Forwarded-Proto` of every client, or of none. By default only the
    /// built-in ingress is trusted
    TRUST_FORWARDED_PROTO: bool = "coracle.dev/trust-forwarded-proto", "`true` or `false`";
    /// With `false`, [calls to components on the same node](../apps/outgoing-http.md#local-calls) stay on TCP
    LOCAL_CALLS: bool = "coracle.dev/local-calls", "`true` (default) or `false`";
    /// Selects the app whose [topics](../apps/live.md#topics) the Pod publishes and subscribes to
    TOPICS: AppName = "coracle.dev/topics", "The name of an app in the namespace; by default the Pod's own workload";
    /// Makes their files [config keys](../apps/config.md)
    CONFIG_DIRS: Text = "coracle.dev/config-dirs", "Comma-separated directories on volumes; default `/etc/config`";
    /// Selects the [key-value backend](../apps/key-value.md), and the [owner of the stores](../apps/key-value.md#an-apps-own-stores)
    KEY_VALUE: Text = "coracle.dev/key-value",
        "`cluster` (default), `app:APP`, `cluster:APP`, `spin:APP`, `file:/DIRECTORY`, a `redis://` or `rediss://` URL, or `env:VARIABLE`";
    /// Selects the location of the [blobstore](../apps/blobstore.md)
    BLOBSTORE: Text = "coracle.dev/blobstore", "`cluster` (default), `cluster:APP`, a directory on a writable volume, `s3://BUCKET/PREFIX`, or `temporary`";
    /// Selects the location of the [SQLite databases](../apps/databases.md#sqlite)
    SQLITE: Text = "coracle.dev/sqlite", "`cluster` (default), `cluster:APP`, a directory on a writable volume, or `temporary`";
    /// Applies its [migrations](../apps/databases.md#migrations) before the container is ready
    SQLITE_MIGRATIONS: Text = "coracle.dev/sqlite-migrations", "Directory on a volume";
    /// With `false`, migrations run without a copy of the database, and cannot be undone
    SQLITE_MIGRATIONS_COPY: bool = "coracle.dev/sqlite-migrations-copy", "`true` (default) or `false`";
    /// Runs its [`NAME.sql` files](../apps/databases.md#schema-files) before the container is ready
    SQLITE_SCHEMA: Text = "coracle.dev/sqlite-schema", "Directory on a volume";
    /// Presents the [client certificates](../apps/outgoing-http.md#client-certificates) of mounted TLS Secrets
    CLIENT_CERTIFICATES: Text = "coracle.dev/client-certificates", "Comma-separated `[HOST=]/DIRECTORY`";
    /// Declares [triggers](../apps/triggers.md) for a component outside a Spin application
    TRIGGERS: Text = "coracle.dev/triggers", "YAML list";
    /// Gives each replica [its own copy](../apps/triggers.md#replicas) of every message
    MESSAGES_ON_EVERY_REPLICA: bool = "coracle.dev/messages-on-every-replica", "`true` or `false` (default)";
    /// Messages of one subscription that a replica [handles at once](../apps/triggers.md#delivery)
    MESSAGE_CONCURRENCY: NonZeroU16 = "coracle.dev/message-concurrency", "1 (default) to 65535";
    /// Failed calls after which a [dead letter](../apps/triggers.md#dead-letters) is no longer retried
    MESSAGE_ATTEMPTS: NonZeroU16 = "coracle.dev/message-attempts", "1 to 65535; no limit by default";
    /// The size of the workload's dead letters
    DEAD_LETTER_QUOTA: Size = "coracle.dev/dead-letter-quota", "A quantity; default `16Mi`";
    /// Runs each [cron tick](../apps/triggers.md#cron) on all replicas
    CRON_ON_EVERY_REPLICA: bool = "coracle.dev/cron-on-every-replica", "`true`";
    /// The servers for [publishing](../apps/triggers.md#publishing)
    MESSAGING: Text = "coracle.dev/messaging", "NATS URLs, separated by commas";
    /// The server for [language models](../apps/host-interfaces.md#language-models)
    LLM: Text = "coracle.dev/llm", "URL";
    /// Renames the models that a guest requests
    LLM_MODELS: Text = "coracle.dev/llm-models", "`NAME=NAME,…`";
    /// Runs the container's `command` as a [task](../apps/tasks.md), instead of serving with the component's handlers
    TASK: bool = "coracle.dev/task", "`true` or `false` (default)";
    /// Sets the line settings of [serial ports](../apps/devices.md#serial-ports)
    SERIAL: Text = "coracle.dev/serial", "`PATH=BAUD,FRAMING,FLOW; …`";
    /// Forwards this TCP port of the Pod's IPv4 address to a [Linux container](../apps/linux-containers.md#the-app) that listens only
    /// on 127.0.0.1
    LOCALHOST_PORT: NonZeroU16 = "coracle.dev/localhost-port", "1 to 65535";
    /// Makes a `tcpSocket` startup probe also send `GET /`, which must return a status below 500
    STARTUP_REQUEST: bool = "coracle.dev/startup-request", "`true` or `false` (default)";
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::REFERENCE;

    /// With `CORACLE_WRITE_DOCS=1`, this updates the page.
    #[test]
    fn documentation_lists_the_annotations() {
        let path = "../../../docs/reference/annotations.md";
        let page = fs::read_to_string(path).unwrap();
        let rows: String = page.split_inclusive('\n').filter(|line| line.contains("` | Pod |")).collect();

        if env::var_os("CORACLE_WRITE_DOCS").is_some() {
            fs::write(path, page.replacen(&rows, REFERENCE, 1)).unwrap();
        } else {
            assert_eq!(rows, REFERENCE, "run this test with CORACLE_WRITE_DOCS=1");
        }
    }
}
