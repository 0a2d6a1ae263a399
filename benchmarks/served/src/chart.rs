//! Draws how throughput and restart time change as the control plane grows.

use crate::control_plane::{RESTART, UPDATES, table_name};
use crate::load::Result;
use crate::report::{Report, number};
use plotters::prelude::*;
use std::path::Path;

const LINES: [(&str, RGBColor); 2] =
    [("kv", RGBColor(0xd5, 0x5e, 0x00)), ("etcd", RGBColor(0x00, 0x72, 0xb2))];

/// Writes an SVG file with the medians of `report`, for these numbers of objects.
pub fn draw(report: &Report, sizes: &[usize], path: &Path) -> Result<()> {
    let (Some(&smallest), Some(&largest)) = (sizes.iter().min(), sizes.iter().max()) else {
        return Ok(());
    };
    let page = SVGBackend::new(path, (900, 340)).into_drawing_area();
    page.fill(&WHITE)?;
    for (area, figure) in page.split_evenly((1, 2)).iter().zip([UPDATES, RESTART]) {
        let points = |system: &str| -> Vec<(f64, f64)> {
            let median = |size: usize| report.median(&table_name(size), figure, system);
            sizes.iter().filter_map(|&size| Some((size as f64, median(size)?))).collect()
        };
        let values = LINES.iter().flat_map(|(system, _)| points(system)).map(|(_, value)| value);
        let top = 1.25 * values.fold(1.0, f64::max);
        let objects = (smallest as f64 / 1.5..largest as f64 * 1.5).log_scale();
        let mut chart = ChartBuilder::on(area)
            .caption(figure, ("sans-serif", 20))
            .margin(15)
            .x_label_area_size(40)
            .y_label_area_size(55)
            .build_cartesian_2d(objects, 0.0..top)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .label_style(("sans-serif", 15))
            .x_desc("objects of 4 KB")
            .x_labels(sizes.len())
            .y_labels(6)
            .x_label_formatter(&|objects| number(*objects))
            .y_label_formatter(&|value| number(*value))
            .draw()?;
        for (system, color) in LINES {
            let style = color.filled().stroke_width(2);
            chart
                .draw_series(LineSeries::new(points(system), style).point_size(4))?
                .label(system)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
        }
        let mut legend = chart.configure_series_labels();
        legend.position(SeriesLabelPosition::UpperMiddle).label_font(("sans-serif", 15)).draw()?;
    }
    Ok(page.present()?)
}
