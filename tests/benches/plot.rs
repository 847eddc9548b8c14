//! SVG line charts for the documentation, one panel per series. The y-axis always starts at zero, so that a flat series
//! looks flat.

use std::collections::BTreeMap;

const COLUMNS: usize = 3;
/// Size of a panel including its labels, and of the plot area inside it.
const PANEL: (usize, usize) = (290, 125);
const FRAME: (f64, f64) = (220.0, 70.0);

/// Renders the series as SVG. Each has one sample per `step` tasks. Names must not contain markup.
pub(super) fn svg(curves: &BTreeMap<&'static str, Vec<f64>>, step: usize) -> String {
    let (width, height) = (COLUMNS * PANEL.0, curves.len().div_ceil(COLUMNS) * PANEL.1);
    let panels = curves.iter().enumerate().map(|(index, (what, samples))| panel(index, what, samples, step));
    let panels: String = panels.collect();
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="11">
<rect width="{width}" height="{height}" fill="white"/>
{panels}</svg>
"#
    )
}

fn panel(index: usize, what: &str, samples: &[f64], step: usize) -> String {
    let (left, top) = (index % COLUMNS * PANEL.0 + 55, index / COLUMNS * PANEL.1 + 28);
    let (width, height) = FRAME;
    let max = samples.iter().copied().fold(1.0, f64::max).ceil();
    let point = |(index, value): (usize, &f64)| {
        format!(
            "{:.1},{:.1}",
            width * (index + 1) as f64 / samples.len() as f64,
            height * (1.0 - value / max)
        )
    };
    let points = samples.iter().enumerate().map(point).collect::<Vec<_>>().join(" ");
    let (tasks, below) = (samples.len() * step, height + 14.0);
    format!(
        r#"<g transform="translate({left},{top})">
<text y="-9">{what}</text>
<path d="M0,0V{height}H{width}" fill="none" stroke="silver"/>
<g text-anchor="end" fill="dimgray"><text x="-5" y="4">{max}</text><text x="-5" y="{height}">0</text><text x="{width}" y="{below}">{tasks} tasks</text></g>
<polyline points="{points}" fill="none" stroke="steelblue" stroke-width="2"/>
</g>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_y_axis_starts_at_zero_even_for_an_all_zero_series() {
        let chart = svg(&BTreeMap::from([("memory", vec![20.0, 40.0]), ("zombies", vec![0.0, 0.0])]), 500);
        for part in ["\"110.0,35.0 220.0,0.0\"", "\"110.0,70.0 220.0,70.0\"", ">40<", ">1000 tasks<"] {
            assert!(chart.contains(part), "{part}: {chart}");
        }
    }
}
