//! Time and memory against Pod count. Both axes are logarithmic, so linear cost is a straight line.

use super::svg::{Axis, COLOUR, TITLE, document, significant, text};
use crate::{
    pods,
    report::{StoredFigure, StoredRun},
};

const PANEL_WIDTH: f64 = 420.0;
const HEIGHT: f64 = 330.0;
/// The edges of a panel's plot area.
const LEFT: f64 = 62.0;
const RIGHT: f64 = PANEL_WIDTH - 40.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = HEIGHT - 70.0;

/// A Pod count and a value.
type Point = (f64, f64);

pub fn render(run: &StoredRun) -> Option<String> {
    let time = panel("Time until all Pods are Ready", "s", &series(run, pods::TIME)?);
    let memory = panel("Memory of the idle Pods, all processes (PSS)", "MB", &series(run, pods::MEMORY)?);
    let caption = "Logarithmic axes. The dashed line is linear growth through the largest count.";
    Some(document("Time and memory against Pod count", &[time, memory], PANEL_WIDTH, HEIGHT, caption))
}

/// The positive values of `figure` by ascending Pod count, if there are several counts.
fn series(run: &StoredRun, figure: &str) -> Option<Vec<Point>> {
    let point = |entry: &StoredFigure| {
        let (count, name) = entry.what.split_once(" Pods: ")?;
        let point: Point = (count.parse().ok()?, entry.value?);
        (name == figure && point.0 > 0.0 && point.1 > 0.0).then_some(point)
    };
    let mut points: Vec<Point> = run.figures.iter().filter_map(point).collect();
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    points.dedup_by_key(|point| point.0);
    (points.len() > 1).then_some(points)
}

fn panel(title: &str, unit: &str, points: &[Point]) -> String {
    let first = points[0];
    let last = points[points.len() - 1];
    let linear = [(first.0, last.1 * first.0 / last.0), last];
    let x = Axis::new(points.iter().map(|point| point.0), (LEFT, RIGHT));
    let y = Axis::new(points.iter().chain(&linear).map(|point| point.1), (BOTTOM, TOP));
    let polyline = |points: &[Point], attributes: &str| {
        let points: Vec<_> =
            points.iter().map(|&(count, value)| format!("{:.1},{:.1}", x.position(count), y.position(value))).collect();
        format!(r#"<polyline points="{}" fill="none" {attributes}/>"#, points.join(" "))
    };

    let centre = (LEFT + RIGHT) / 2.0;
    let centred = r#"text-anchor="middle""#;
    let mut elements = vec![text(centre, 22.0, TITLE, title), text(centre, BOTTOM + 36.0, centred, "Pods")];
    for (position, label) in x.ticks() {
        elements.push(format!(r##"<path d="M{position:.1} {TOP}V{BOTTOM}" stroke="#ddd"/>"##));
        elements.push(text(position, BOTTOM + 18.0, centred, &label));
    }
    for (position, label) in y.ticks() {
        elements.push(format!(r##"<path d="M{LEFT} {position:.1}H{RIGHT}" stroke="#ddd"/>"##));
        elements.push(text(LEFT - 8.0, position + 4.0, r#"text-anchor="end""#, &label));
    }

    elements.push(polyline(&linear, r##"stroke="#888" stroke-dasharray="5 4""##));
    elements.push(polyline(points, &format!(r#"stroke="{COLOUR}" stroke-width="2""#)));
    for &(count, value) in points {
        let cx = x.position(count);
        let cy = y.position(value);
        // The first label would otherwise cover the axis.
        let (anchor, offset) = if count == first.0 { ("start", 4.0) } else { ("end", -4.0) };
        let attributes = format!(r#"text-anchor="{anchor}" fill="{COLOUR}" font-weight="bold""#);
        let rise = if count == first.0 { 26.0 } else { 8.0 };
        elements.push(format!(r#"<circle cx="{cx:.1}" cy="{cy:.1}" r="4" fill="{COLOUR}"/>"#));
        elements.push(text(cx + offset, cy - rise, &attributes, &format!("{} {unit}", significant(value))));
    }
    elements.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn series_has_only_the_pods_benchmark_in_order_of_count() {
        let figure =
            |prefix: &str, value: f64| json!({"what": format!("{prefix} Pods: {}", pods::TIME), "value": value});
        let figures = [figure("1000", 3.0), figure("density, 500", 9.0), figure("100", 0.5)];
        let run = |figures| serde_json::from_value(json!({"figures": figures})).expect("the run is valid");
        assert_eq!(series(&run(&figures[..]), pods::TIME), Some(vec![(100.0, 0.5), (1000.0, 3.0)]));
        assert_eq!(series(&run(&figures[..2]), pods::TIME), None);
    }
}
