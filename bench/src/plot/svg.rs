//! The elements that all plots share.

pub const COLOUR: &str = "#0b5cad";
/// The attributes of a panel's title.
pub const TITLE: &str = r#"text-anchor="middle" font-size="13" font-weight="bold""#;

/// A logarithmic axis that spans whole powers of ten.
pub struct Axis {
    exponents: (i32, i32),
    pixels: (f64, f64),
}

impl Axis {
    pub fn new(values: impl Iterator<Item = f64> + Clone, pixels: (f64, f64)) -> Self {
        let low = values.clone().fold(f64::INFINITY, f64::min).log10().floor() as i32;
        let high = values.fold(0.0, f64::max).log10().ceil() as i32;
        Self { exponents: (low, high.max(low + 1)), pixels }
    }

    pub fn position(&self, value: f64) -> f64 {
        let (low, high) = self.exponents;
        let (start, end) = self.pixels;
        start + (end - start) * (value.log10() - f64::from(low)) / f64::from(high - low)
    }

    /// The position and label of each power of ten.
    pub fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        (self.exponents.0..=self.exponents.1).map(|exponent| {
            let value = 10_f64.powi(exponent);
            let decimals = exponent.min(0).unsigned_abs() as usize;
            (self.position(value), format!("{value:.decimals$}"))
        })
    }
}

/// Returns an SVG file with two panels side by side, and a caption under them.
pub fn document(title: &str, [left, right]: &[String; 2], panel_width: f64, height: f64, caption: &str) -> String {
    let width = 2.0 * panel_width;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" fill="#222">
<title>{title}</title>
<rect width="{width}" height="{height}" fill="white"/>
<g>
{left}</g>
<g transform="translate({panel_width} 0)">
{right}</g>
<text x="{panel_width}" y="{}" text-anchor="middle" fill="#666">{caption}</text>
</svg>
"##,
        height - 10.0
    )
}

pub fn text(x: f64, y: f64, attributes: &str, text: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" {attributes}>{text}</text>"#)
}

/// Formats a positive value with at least three significant digits.
pub fn significant(value: f64) -> String {
    let decimals = (2.0 - value.log10().floor()).max(0.0) as usize;
    format!("{value:.decimals$}")
}
