//! Content negotiation: the `Accept` and `Content-Type` headers.

use http::{HeaderMap, header};

use super::protobuf;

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

/// The encoding of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Encoding {
    /// JSON, as in the watch cache.
    #[default]
    Json,
    /// YAML.
    Yaml,
    /// Kubernetes' protobuf envelope.
    Protobuf,
}

/// The negotiated response format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResponseFormat {
    /// The representation of the object.
    pub representation: Representation,
    /// The encoding of that representation.
    pub encoding: Encoding,
}

/// Picks the supported format with the highest quality in `Accept`; `None` means 406.
///
/// Protobuf is transcoded from JSON, so JSON is chosen instead if it is accepted with the same quality. A metadata
/// list is the exception, because its items decode differently: they have a `kind` only in JSON.
pub fn accept(headers: &HeaderMap, is_supported: impl Fn(ResponseFormat) -> bool) -> Option<ResponseFormat> {
    let mut ranges = Vec::new();
    for value in headers.get_all(header::ACCEPT) {
        ranges.extend(value.to_str().unwrap_or_default().split(',').map(MediaRange::parse));
    }
    ranges.retain(|range| !range.media.is_empty());
    if ranges.is_empty() {
        return Some(ResponseFormat::default());
    }
    ranges.sort_by(|a, b| b.quality.total_cmp(&a.quality));

    ranges.iter().find_map(|range| {
        let format = range.accepted()?;
        let json = ResponseFormat { encoding: Encoding::Json, ..format };
        let is_equal_json = |other: &MediaRange<'_>| other.quality >= range.quality && other.accepted() == Some(json);
        let decodes_like_json =
            format.encoding == Encoding::Protobuf && format.representation != Representation::MetadataList;
        let format = if decodes_like_json && ranges.iter().any(is_equal_json) { json } else { format };
        is_supported(format).then_some(format)
    })
}

/// Returns whether a plain object, such as a `Status`, is sent as protobuf. Most requests are ruled out without parsing.
pub fn prefers_protobuf(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(header::ACCEPT).iter();
    values.any(|value| value.to_str().is_ok_and(|value| value.contains(protobuf::MEDIA_TYPE)))
        && accept(headers, |format| format.representation == Representation::Object)
            .is_some_and(|format| format.encoding == Encoding::Protobuf)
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
        let encoding = match self.media {
            "application/json" | "*/*" | "application/*" => Encoding::Json,
            "application/yaml" => Encoding::Yaml,
            protobuf::MEDIA_TYPE => Encoding::Protobuf,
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
        let has_message = !matches!(representation, Representation::Table | Representation::Discovery);
        (encoding != Encoding::Protobuf || has_message).then_some(ResponseFormat { representation, encoding })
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
        protobuf::MEDIA_TYPE => Some(BodyType::Protobuf),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(value: &str) -> Option<ResponseFormat> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, value.parse().unwrap());
        accept(&headers, |_| true)
    }

    #[test]
    fn picks_first_supported_media_type() {
        let table = accepted("application/json;as=Table;v=v1;g=meta.k8s.io,application/json").unwrap();
        assert_eq!(table.representation, Representation::Table);
        assert_eq!(
            accepted("application/vnd.kubernetes.protobuf,application/json").unwrap(),
            ResponseFormat::default()
        );
        assert_eq!(
            accepted("application/json;as=Nothing;g=x;v=v1, application/yaml").unwrap().encoding,
            Encoding::Yaml
        );
        assert_eq!(accepted("application/yaml;q=0.5,application/json").unwrap().encoding, Encoding::Json);
        assert_eq!(accept(&HeaderMap::new(), |_| true), Some(ResponseFormat::default()));
    }

    #[test]
    fn rejects_unsupported_media_types() {
        assert_eq!(accepted("text/html"), None);
        assert_eq!(accepted("application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io"), None);
    }

    #[test]
    fn protobuf_is_chosen_unless_json_has_the_same_quality_and_representation() {
        let metadata = "as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
        for (rest, expected) in [
            (String::new(), Encoding::Protobuf),
            (", */*".to_owned(), Encoding::Json),
            (",application/json;q=0.9".to_owned(), Encoding::Protobuf),
            (format!(";{metadata},application/json"), Encoding::Protobuf),
            (format!(";{metadata},application/json;{metadata},application/json"), Encoding::Json),
        ] {
            assert_eq!(accepted(&format!("{}{rest}", protobuf::MEDIA_TYPE)).unwrap().encoding, expected, "{rest}");
        }
    }

    #[test]
    fn metadata_list_is_protobuf_if_that_comes_first() {
        let list = "as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        let client_go = format!("{};{list},application/json;{list},application/json", protobuf::MEDIA_TYPE);
        assert_eq!(accepted(&client_go).unwrap().encoding, Encoding::Protobuf);
    }
}
