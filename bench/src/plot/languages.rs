//! Deploy times and request rates by language. They span several powers of ten, so each is a dot on a logarithmic axis.

use clap::ValueEnum;

use super::svg::{Axis, COLOUR, TITLE, document, significant, text};
use crate::{
    languages::{DEPLOY, Language, REQUESTS, figure},
    report::StoredRun,
};

const PANEL_WIDTH: f64 = 480.0;
/// The edges of a panel's plot area. The rows' labels are to its left.
const LEFT: f64 = 190.0;
const RIGHT: f64 = PANEL_WIDTH - 56.0;
const TOP: f64 = 40.0;
const ROW_HEIGHT: f64 = 18.0;
const FOOTER_HEIGHT: f64 = 56.0;
const PEER_COLOUR: &str = "#777";

/// The systems and their values, for one language in one panel.
type Rows<'a> = Vec<(&'a str, f64)>;

pub fn render(run: &StoredRun) -> Option<String> {
    let mut headings = Vec::new();
    let mut deploys = Vec::new();
    let mut requests = Vec::new();
    // A language starts at the same height in both panels.
    let mut bottom = TOP;
    for &language in Language::value_variants() {
        let times = rows(run, language, DEPLOY, "s");
        let rates = rows(run, language, REQUESTS, "1/s");
        let count = times.len().max(rates.len());
        if count > 0 {
            headings.push((bottom, language));
            deploys.push(times);
            requests.push(rates);
            bottom += (count as f64 + 1.5) * ROW_HEIGHT;
        }
    }
    if headings.is_empty() {
        return None;
    }

    let panels = [
        panel("Seconds to build and deploy (lower is better)", &headings, &deploys, bottom),
        panel("Requests per second (higher is better)", &headings, &requests, bottom),
    ];
    let caption = "Logarithmic axes. Peers are grey. The templates reuse instances, and the guestbook does not.";
    Some(document("Deploy times and request rates by language", &panels, PANEL_WIDTH, bottom + FOOTER_HEIGHT, caption))
}

/// The positive figures of `group`. The unit excludes the ratios, latencies and CPU times, whose names have the same prefix.
fn rows<'a>(run: &'a StoredRun, language: Language, group: &str, unit: &str) -> Rows<'a> {
    let prefix = figure(language, &format!("{group}, "));
    let figures = run.figures.iter().filter(|figure| figure.unit == unit);
    let rows = figures.filter_map(|figure| Some((figure.what.strip_prefix(&prefix)?, figure.value?)));
    rows.filter(|&(_, value)| value > 0.0).collect()
}

/// Draws each of `groups` under its heading, whose number is its top edge. Without any values, the panel is empty.
fn panel(title: &str, headings: &[(f64, Language)], groups: &[Rows<'_>], bottom: f64) -> String {
    if groups.iter().all(Vec::is_empty) {
        return String::new();
    }

    let x = Axis::new(groups.iter().flatten().map(|&(_, value)| value), (LEFT, RIGHT));
    let mut elements = vec![text(PANEL_WIDTH / 2.0, 22.0, TITLE, title)];
    for (position, label) in x.ticks() {
        elements.push(format!(r##"<path d="M{position:.1} {TOP}V{bottom}" stroke="#ddd"/>"##));
        elements.push(text(position, bottom + 16.0, r#"text-anchor="middle""#, &label));
    }

    for (&(top, language), rows) in headings.iter().zip(groups) {
        let mut y = top + ROW_HEIGHT / 2.0;
        elements.push(text(16.0, y + 4.0, r#"font-weight="bold""#, &language.to_string()));
        for &(system, value) in rows {
            y += ROW_HEIGHT;
            let end = x.position(value);
            let colour = if system.starts_with("Coracle") { COLOUR } else { PEER_COLOUR };
            let fill = format!(r#"fill="{colour}""#);
            elements.push(text(LEFT - 8.0, y + 4.0, &format!(r#"text-anchor="end" {fill}"#), system));
            elements.push(format!(r#"<path d="M{LEFT} {y}H{end:.1}" stroke="{colour}" stroke-dasharray="1 3"/>"#));
            elements.push(format!(r#"<circle cx="{end:.1}" cy="{y}" r="4" {fill}/>"#));
            elements.push(text(end + 8.0, y + 4.0, &fill, &significant(value)));
        }
    }
    elements.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rows_exclude_ratios_latencies_and_other_languages() {
        let entry = |language, what, unit| json!({"what": figure(language, what), "unit": unit, "value": 2.0});
        let figures = [
            entry(Language::Go, "requests, Coracle", "1/s"),
            entry(Language::Go, "requests, Coracle: p99 latency", "ms"),
            entry(Language::Go, "requests, Coracle / native Go", ""),
            entry(Language::Rust, "requests, wasmtime", "1/s"),
        ];
        let run = serde_json::from_value(json!({"figures": figures})).expect("the run is valid");
        assert_eq!(rows(&run, Language::Go, REQUESTS, "1/s"), [("Coracle", 2.0)]);
    }

    #[test]
    fn run_without_language_figures_has_no_plot() {
        assert_eq!(render(&StoredRun::default()), None);
    }
}
