//! `bench plot`: an SVG of time and memory against Pod count. Both axes are logarithmic, so linear cost is a straight line.

use std::{fs, path::Path};

use serde_json::Value;

use crate::{error::BenchError, pods, report::progress};

const PANEL_WIDTH: f64 = 420.0;
const HEIGHT: f64 = 330.0;
/// The edges of a panel's plot area.
const LEFT: f64 = 62.0;
const RIGHT: f64 = PANEL_WIDTH - 40.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = HEIGHT - 70.0;
const COLOUR: &str = "#0b5cad";

/// A Pod count and a value.
type Point = (f64, f64);

/// Plots the newest result file that has the figures of several Pod counts.
pub fn write(results: &Path, output: &Path) -> Result<(), BenchError> {
    let entries = fs::read_dir(results).map_err(BenchError::file(results))?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    // A file's name is the time of its run.
    files.sort();

    let svg = files.iter().rev().find_map(|path| render(&serde_json::from_slice(&fs::read(path).ok()?).ok()?));
    let svg = svg.ok_or_else(|| {
        BenchError::Other(format!(
            "failed to find a result of `bench pods` with several counts in {}",
            results.display()
        ))
    })?;
    fs::write(output, svg).map_err(BenchError::file(output))?;
    progress(&format!("wrote {}", output.display()));
    Ok(())
}

fn render(result: &Value) -> Option<String> {
    let time = panel("Time until all Pods are Ready", "s", &series(result, pods::TIME)?);
    let memory = panel("Memory of the idle Pods, all processes (PSS)", "MB", &series(result, pods::MEMORY)?);
    let width = 2.0 * PANEL_WIDTH;
    Some(format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{HEIGHT}" viewBox="0 0 {width} {HEIGHT}" font-family="sans-serif" font-size="12" fill="#222">
<title>Time and memory against Pod count</title>
<rect width="{width}" height="{HEIGHT}" fill="white"/>
<g>
{time}</g>
<g transform="translate({PANEL_WIDTH} 0)">
{memory}</g>
<text x="{PANEL_WIDTH}" y="{}" text-anchor="middle" fill="#666">Logarithmic axes. The dashed line is linear growth through the largest count.</text>
</svg>
"##,
        HEIGHT - 10.0
    ))
}

/// The positive values of `figure` by ascending Pod count, if there are several counts.
fn series(result: &Value, figure: &str) -> Option<Vec<Point>> {
    let point = |entry: &Value| {
        let (count, name) = entry["what"].as_str()?.split_once(" Pods: ")?;
        let point: Point = (count.parse().ok()?, entry["value"].as_f64()?);
        (name == figure && point.0 > 0.0 && point.1 > 0.0).then_some(point)
    };
    let mut points: Vec<Point> = result["figures"].as_array()?.iter().filter_map(point).collect();
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    points.dedup_by_key(|point| point.0);
    (points.len() > 1).then_some(points)
}

/// A logarithmic axis that spans whole powers of ten.
struct Axis {
    exponents: (i32, i32),
    pixels: (f64, f64),
}

impl Axis {
    fn new(values: impl Iterator<Item = f64> + Clone, pixels: (f64, f64)) -> Self {
        let low = values.clone().fold(f64::INFINITY, f64::min).log10().floor() as i32;
        let high = values.fold(0.0, f64::max).log10().ceil() as i32;
        Self { exponents: (low, high.max(low + 1)), pixels }
    }

    fn position(&self, value: f64) -> f64 {
        let ((low, high), (start, end)) = (self.exponents, self.pixels);
        start + (end - start) * (value.log10() - f64::from(low)) / f64::from(high - low)
    }

    /// The position and label of each power of ten.
    fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        (self.exponents.0..=self.exponents.1).map(|exponent| {
            let (value, decimals) = (10_f64.powi(exponent), exponent.min(0).unsigned_abs() as usize);
            (self.position(value), format!("{value:.decimals$}"))
        })
    }
}

fn panel(title: &str, unit: &str, points: &[Point]) -> String {
    let (first, last) = (points[0], points[points.len() - 1]);
    let linear = [(first.0, last.1 * first.0 / last.0), last];
    let x = Axis::new(points.iter().map(|point| point.0), (LEFT, RIGHT));
    let y = Axis::new(points.iter().chain(&linear).map(|point| point.1), (BOTTOM, TOP));
    let text = |x: f64, y: f64, attributes: &str, text: &str| {
        format!(r#"<text x="{x:.1}" y="{y:.1}" {attributes}>{text}</text>"#)
    };
    let polyline = |points: &[Point], attributes: &str| {
        let points: Vec<_> =
            points.iter().map(|&(count, value)| format!("{:.1},{:.1}", x.position(count), y.position(value))).collect();
        format!(r#"<polyline points="{}" fill="none" {attributes}/>"#, points.join(" "))
    };

    let (centre, centred) = ((LEFT + RIGHT) / 2.0, r#"text-anchor="middle""#);
    let mut elements = vec![
        text(centre, 22.0, r#"text-anchor="middle" font-size="13" font-weight="bold""#, title),
        text(centre, BOTTOM + 36.0, centred, "Pods"),
    ];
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
        let (cx, cy) = (x.position(count), y.position(value));
        let decimals = (2.0 - value.log10().floor()).max(0.0) as usize;
        // The first label would otherwise cover the axis.
        let (anchor, offset) = if count == first.0 { ("start", 4.0) } else { ("end", -4.0) };
        let attributes = format!(r#"text-anchor="{anchor}" fill="{COLOUR}" font-weight="bold""#);
        let rise = if count == first.0 { 26.0 } else { 8.0 };
        elements.push(format!(r#"<circle cx="{cx:.1}" cy="{cy:.1}" r="4" fill="{COLOUR}"/>"#));
        elements.push(text(cx + offset, cy - rise, &attributes, &format!("{value:.decimals$} {unit}")));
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
        assert_eq!(series(&json!({"figures": figures}), pods::TIME), Some(vec![(100.0, 0.5), (1000.0, 3.0)]));
        assert_eq!(series(&json!({"figures": figures[..2]}), pods::TIME), None);
    }
}
