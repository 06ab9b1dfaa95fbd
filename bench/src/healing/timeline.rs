//! An SVG of failed Service requests over time when the leader loses power, with and without fast failover.

use std::{
    fs,
    time::{Duration, Instant},
};

use super::{
    apps,
    site::{NODES, Site, with_site},
    traffic::{Sample, Target, Timing, Traffic, failures, outage},
};
use crate::{
    Arguments,
    deadline::poll,
    error::BenchError,
    report::{Report, progress},
};

/// The title and the flags of each panel.
const RUNS: [(&str, &[&str]); 2] =
    [("Fast failover", &[]), ("Kubernetes' timings", &["--fast-failover=false", "--peer-health=false"])];
/// The plotted time before the fault, and in total.
const LEAD_SECONDS: u64 = 5;
const TOTAL_SECONDS: u64 = 75;

const PANEL_WIDTH: u64 = 450;
const HEIGHT: u64 = 300;
const PIXELS_PER_SECOND: u64 = 5;
const PIXELS_PER_PERCENT: u64 = 2;
/// The edges of a panel's plot area.
const LEFT: u64 = 55;
const RIGHT: u64 = LEFT + TOTAL_SECONDS * PIXELS_PER_SECOND;
const BOTTOM: u64 = HEIGHT - 55;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let mut panels = Vec::new();
    for (title, flags) in RUNS {
        with_site(arguments, flags, async |site| {
            let (fault, samples) = cut_power(arguments, site).await?;
            let seconds = outage(&samples, fault).as_secs_f64();
            report.record(format!("plot: {title}: Services fail for"), "s", seconds);
            report.record(format!("plot: {title}: failed requests"), "", failures(&samples) as f64);
            panels.push(panel(&format!("{title}: requests fail for {seconds:.1} s"), &samples, fault));
            Ok(())
        })?;
    }

    let output = &arguments.healing_plot;
    fs::write(output, render(&panels[0], &panels[1])).map_err(BenchError::file(output))?;
    progress(&format!("wrote {}", output.display()));
    Ok(())
}

/// Returns the time of the fault, and the requests to both apps in the order of sending.
async fn cut_power(arguments: &Arguments, site: &Site) -> Result<(Instant, Vec<Sample>), BenchError> {
    let apps = apps::deploy(arguments, site).await?;
    let victim = poll("a leader", async || site.leader(0).await).await?;
    let survivor = site.network((victim + 1) % NODES);
    let mut services = Vec::new();
    for app in apps {
        let traffic =
            Traffic::start(app.name.to_owned(), survivor, Target::Http(app.service, app.name), Timing::STRICT)?;
        traffic.until_healthy(Instant::now(), NODES).await?;
        services.push(traffic);
    }

    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(LEAD_SECONDS)).await;
    let fault = Instant::now();
    let _isolation = site.isolate(victim);
    site.power_off(victim).await?;
    tokio::time::sleep(Duration::from_secs(TOTAL_SECONDS - LEAD_SECONDS)).await;

    let mut samples = Vec::new();
    for traffic in services {
        traffic.until_healthy(fault, 1).await?;
        samples.extend(traffic.samples(started));
    }
    samples.sort_by_key(|sample| sample.sent);
    Ok((fault, samples))
}

fn render(left: &str, right: &str) -> String {
    let width = 2 * PANEL_WIDTH;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{HEIGHT}" viewBox="0 0 {width} {HEIGHT}" font-family="sans-serif" font-size="12" fill="#222" text-anchor="middle">
<title>Failed Service requests after one of three nodes loses power</title>
<rect width="{width}" height="{HEIGHT}" fill="white"/>
<g>
{left}
</g>
<g transform="translate({PANEL_WIDTH} 0)">
{right}
</g>
</svg>
"##
    )
}

/// Draws one bar per second, with the share of its requests that failed.
fn panel(title: &str, samples: &[Sample], fault: Instant) -> String {
    let text = |x: u64, y: u64, text: &str| format!(r#"<text x="{x}" y="{y}">{text}</text>"#);
    let centre = LEFT.midpoint(RIGHT);
    let mut elements = vec![
        format!(r#"<text x="{centre}" y="22" font-size="13" font-weight="bold">{title}</text>"#),
        text(centre, BOTTOM + 38, "Failed requests, by seconds since the power cut"),
    ];
    for percent in (0..=100).step_by(25) {
        let y = BOTTOM - percent * PIXELS_PER_PERCENT;
        elements.push(format!(r##"<path d="M{LEFT} {y}H{RIGHT}" stroke="#ddd"/>"##));
        elements.push(text(LEFT - 22, y + 4, &format!("{percent}%")));
    }
    for second in (LEAD_SECONDS..=TOTAL_SECONDS).step_by(10) {
        elements.push(text(LEFT + second * PIXELS_PER_SECOND, BOTTOM + 18, &(second - LEAD_SECONDS).to_string()));
    }

    let second_of =
        |sample: &Sample| (sample.sent + Duration::from_secs(LEAD_SECONDS)).saturating_duration_since(fault).as_secs();
    for requests in samples.chunk_by(|a, b| second_of(a) == second_of(b)) {
        let x = LEFT + second_of(&requests[0]) * PIXELS_PER_SECOND;
        let height = (100 * failures(requests)).div_ceil(requests.len()) as u64 * PIXELS_PER_PERCENT;
        if height > 0 && x < RIGHT {
            elements
                .push(format!(r##"<path d="M{x} {BOTTOM}v-{height}h{PIXELS_PER_SECOND}V{BOTTOM}" fill="#c0392b"/>"##));
        }
    }
    elements.join("\n")
}
