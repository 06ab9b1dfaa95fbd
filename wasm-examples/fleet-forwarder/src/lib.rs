//! Sends each message that a site's sensor publishes on `sensors/NAME` to the hub's app `collector`.

use spin_sdk::http::post;

spin_sdk::wit_bindgen::generate!({
    inline: "package example:forwarder; world forwarder {
        record metadata { topic: string }
        variant error { other(string) }
        export handle-message: async func(payload: list<u8>, metadata: metadata) -> result<_, error>;
    }",
    runtime_path: "spin_sdk::wit_bindgen::rt",
});

const COLLECTOR: &str = "http://hub.kube-system/default/collector/readings";

struct Forwarder;
export!(Forwarder);

impl Guest for Forwarder {
    // After an error, such as while the site is offline, the cluster stores the message and retries it.
    async fn handle_message(payload: Vec<u8>, metadata: Metadata) -> Result<(), Error> {
        let sensor = metadata.topic.trim_start_matches("sensors/");
        let reading = format!("{sensor} {}", String::from_utf8_lossy(&payload));

        match post(COLLECTOR, reading).await {
            Ok(response) if response.status().is_success() => Ok(()),
            Ok(response) => Err(Error::Other(format!("the hub responded with {}", response.status()))),
            Err(error) => Err(Error::Other(error.to_string())),
        }
    }
}
