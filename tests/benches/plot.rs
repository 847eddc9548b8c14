//! Curves as a picture that can stand in a page. Owns the drawing: a panel for each, always from zero, so that what is flat looks flat.

use std::collections::BTreeMap;

const COLUMNS: usize = 3;
/// Of a panel with its words, and of the frame in it.
const PANEL: (usize, usize) = (290, 125);
const FRAME: (f64, f64) = (220.0, 70.0);

/// Returns SVG. Each curve has a sample after every `step` tasks, and a name without markup.
pub(super) fn svg(curves: &BTreeMap<&'static str, Vec<f64>>, step: usize) -> String {
    let (width, height) = (COLUMNS * PANEL.0, curves.len().div_ceil(COLUMNS) * PANEL.1);
    let panels = curves.iter().enumerate().map(|(place, (what, samples))| panel(place, what, samples, step));
    let panels: String = panels.collect();
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="11">
<rect width="{width}" height="{height}" fill="white"/>
{panels}</svg>
"#
    )
}

fn panel(place: usize, what: &str, samples: &[f64], step: usize) -> String {
    let (left, top) = (place % COLUMNS * PANEL.0 + 55, place / COLUMNS * PANEL.1 + 28);
    let (width, height) = FRAME;
    let most = samples.iter().copied().fold(1.0, f64::max).ceil();
    let point = |(index, value): (usize, &f64)| {
        format!(
            "{:.1},{:.1}",
            width * (index + 1) as f64 / samples.len() as f64,
            height * (1.0 - value / most)
        )
    };
    let points = samples.iter().enumerate().map(point).collect::<Vec<_>>().join(" ");
    let (tasks, below) = (samples.len() * step, height + 14.0);
    format!(
        r#"<g transform="translate({left},{top})">
<text y="-9">{what}</text>
<path d="M0,0V{height}H{width}" fill="none" stroke="silver"/>
<g text-anchor="end" fill="dimgray"><text x="-5" y="4">{most}</text><text x="-5" y="{height}">0</text><text x="{width}" y="{below}">{tasks} tasks</text></g>
<polyline points="{points}" fill="none" stroke="steelblue" stroke-width="2"/>
</g>
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curves_are_drawn_from_zero_even_if_they_never_leave_it() {
        let drawn = svg(&BTreeMap::from([("memory", vec![20.0, 40.0]), ("zombies", vec![0.0, 0.0])]), 500);
        for part in ["\"110.0,35.0 220.0,0.0\"", "\"110.0,70.0 220.0,70.0\"", ">40<", ">1000 tasks<"] {
            assert!(drawn.contains(part), "{part}: {drawn}");
        }
    }
}
