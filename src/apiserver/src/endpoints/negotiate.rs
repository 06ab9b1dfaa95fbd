//! Content negotiation: the `Accept` and `Content-Type` headers.

use http::{HeaderMap, header};

/// The representation requested with the `as=` media type parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Representation {
    /// The object itself.
    #[default]
    Object,
    /// A `Table`, as printed by `kubectl get`.
    Table,
    /// `PartialObjectMetadata`.
    Metadata,
    /// `PartialObjectMetadataList`.
    MetadataList,
    /// Aggregated discovery.
    Discovery,
}

/// The negotiated response format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResponseFormat {
    /// The representation of the object.
    pub representation: Representation,
    /// YAML if true, otherwise JSON.
    pub yaml: bool,
}

/// Picks the supported format with the highest quality in `Accept`; `None` means 406.
pub fn accept(headers: &HeaderMap) -> Option<ResponseFormat> {
    let mut ranges = Vec::new();
    for value in headers.get_all(header::ACCEPT) {
        ranges.extend(value.to_str().unwrap_or_default().split(',').map(MediaRange::parse));
    }
    ranges.retain(|range| !range.media.is_empty());
    if ranges.is_empty() {
        return Some(ResponseFormat::default());
    }
    ranges.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    ranges.iter().find_map(MediaRange::accepted)
}

struct MediaRange<'a> {
    media: &'a str,
    kind: &'a str,
    group: &'a str,
    version: &'a str,
    quality: f32,
}

impl<'a> MediaRange<'a> {
    fn parse(text: &'a str) -> Self {
        let mut parts = text.split(';').map(str::trim);
        let media = parts.next().unwrap_or_default();
        let mut range = Self { media, kind: "", group: "", version: "", quality: 1.0 };
        for (name, value) in parts.filter_map(|part| part.split_once('=')) {
            match name.trim() {
                "as" => range.kind = value.trim(),
                "g" => range.group = value.trim(),
                "v" => range.version = value.trim(),
                "q" => range.quality = value.trim().parse().unwrap_or(1.0),
                _ => {}
            }
        }

        range
    }

    fn accepted(&self) -> Option<ResponseFormat> {
        let yaml = match self.media {
            "application/json" | "*/*" | "application/*" => false,
            "application/yaml" => true,
            _ => return None,
        };

        let representation = match (self.kind, self.group, self.version) {
            ("", ..) => Representation::Object,
            ("Table", "meta.k8s.io", "v1" | "v1beta1") => Representation::Table,
            ("PartialObjectMetadata", "meta.k8s.io", "v1" | "v1beta1") => Representation::Metadata,
            ("PartialObjectMetadataList", "meta.k8s.io", "v1" | "v1beta1") => Representation::MetadataList,
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => Representation::Discovery,
            _ => return None,
        };
        Some(ResponseFormat { representation, yaml })
    }
}

/// The encoding of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyType {
    /// JSON, also the default without a `Content-Type`.
    Json,
    /// YAML.
    Yaml,
    /// Kubernetes' protobuf envelope.
    Protobuf,
}

/// Returns the media type of the body, without parameters.
pub fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

/// Returns the encoding of the body; `None` means 415.
pub fn body_type(headers: &HeaderMap) -> Option<BodyType> {
    match content_type(headers) {
        "" | "application/json" | "*/*" => Some(BodyType::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Some(BodyType::Yaml),
        "application/vnd.kubernetes.protobuf" => Some(BodyType::Protobuf),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(value: &str) -> Option<ResponseFormat> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, value.parse().unwrap());
        accept(&headers)
    }

    #[test]
    fn picks_first_supported_media_type() {
        let table = accepted("application/json;as=Table;v=v1;g=meta.k8s.io,application/json").unwrap();
        assert_eq!(table.representation, Representation::Table);
        assert_eq!(
            accepted("application/vnd.kubernetes.protobuf,application/json").unwrap(),
            ResponseFormat::default()
        );
        assert!(accepted("application/json;as=Nothing;g=x;v=v1, application/yaml").unwrap().yaml);
        assert!(!accepted("application/yaml;q=0.5,application/json").unwrap().yaml);
        assert_eq!(accept(&HeaderMap::new()), Some(ResponseFormat::default()));
    }

    #[test]
    fn rejects_unsupported_media_types() {
        assert_eq!(accepted("text/html"), None);
        assert_eq!(accepted("application/vnd.kubernetes.protobuf"), None);
    }
}
