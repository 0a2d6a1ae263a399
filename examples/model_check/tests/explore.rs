//! The layout and the addresses of `explore`'s pages.

use clap::Parser;
use model_check::{Bounds, ClusterModel, page};

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    bounds: Bounds,
}

fn default_model() -> ClusterModel {
    ClusterModel::new(Arguments::parse_from(["explore"]).bounds)
}

#[test]
fn ordinary_steps_come_before_faults() {
    let page = page(&default_model(), "/").unwrap();
    let (ordinary, faults) = page.split_once("<details>").unwrap();
    assert!(ordinary.contains("times out") && !ordinary.contains("crashes</a>"), "{ordinary}");
    assert!(faults.contains("crashes</a>") && !faults.contains("times out</a>"), "{faults}");
}

#[test]
fn a_query_string_is_ignored() {
    let model = default_model();
    for address in ["/", "/0"] {
        assert_eq!(page(&model, &format!("{address}?a")).unwrap(), page(&model, address).unwrap());
    }
}
