//! The XML of responses, in which servers differ.

const AWS_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Returns the raw text of an element. Error responses also come from proxies, so they are not parsed strictly.
pub fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Returns the element `root` in the namespace of AWS, which `rusty-s3` requires. Google Cloud Storage uses another, and some
/// servers none.
pub fn in_aws_namespace(document: &[u8], root: &str) -> Option<String> {
    let document = String::from_utf8_lossy(document);
    let (attributes, content) = document.split_once(&format!("<{root}"))?.1.split_once('>')?;
    // Binding the server's namespace to an unused prefix disables it, and leaves the other attributes intact.
    let attributes = attributes.replace("xmlns=", "xmlns:unused=");
    Some(format!("<{root} xmlns=\"{AWS_NAMESPACE}\"{attributes}>{content}"))
}
