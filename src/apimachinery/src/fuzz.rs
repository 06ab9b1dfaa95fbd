//! Fuzz targets for the parsers of text.

use fuzzer::Fuzzer;

use crate::{
    cron::{self, Schedule},
    duration,
    quantity::Quantity,
    re2,
    selectors::{FieldSelector, LabelSelector},
};

#[test]
fn label_selector() {
    let seeds = ["a=b,c!=d,e==f", "example.com/a in (b, c,),!d,e notin (f),g", "a>1, b<20"];
    Fuzzer::new("label_selector", seeds).run_text(|text| {
        let selector = LabelSelector::parse(text).map_err(|error| error.to_string())?;
        let reparsed = LabelSelector::parse(&selector.to_string()).expect("a printed selector parses");
        for value in [None, Some(""), Some("b"), Some("7")] {
            assert_eq!(selector.matches_by(|_| value), reparsed.matches_by(|_| value));
        }
        Ok(())
    });
}

#[test]
fn field_selector() {
    Fuzzer::new("field_selector", ["metadata.name=a,spec.nodeName!=b,c==", r"a=b\,c\=d\\"]).run_text(|text| {
        let selector = FieldSelector::parse(text).map_err(|error| error.to_string())?;
        let reparsed = FieldSelector::parse(&selector.to_string()).expect("a printed selector parses");
        assert_eq!(selector.requirements().count(), reparsed.requirements().count());
        Ok(())
    });
}

#[test]
fn quantity() {
    Fuzzer::new("quantity", ["100m", "-1.5Gi", "+12e-3", "1E18", ".001n", "8Ei"]).run_text(|text| {
        let quantity = text.parse::<Quantity>().map_err(|error| error.to_string())?;
        quantity.canonical().parse::<Quantity>().expect("a canonical quantity parses");
        assert!(quantity.value().signum() == quantity.milli_value().signum() && !quantity.as_f64().is_nan());

        let (nano, mut sum) = ("1n".parse().expect("a quantity"), quantity.clone());
        sum.add(&nano);
        assert!(sum >= quantity);
        sum.mul(i64::MIN);
        sum.round_up(0);
        assert!(!sum.canonical().is_empty());
        Ok(())
    });
}

#[test]
fn duration() {
    Fuzzer::new("duration", ["1h2m3.5s", "-.5ms7µs", "0"]).run_text(|text| {
        let nanos = duration::parse_go(text).ok_or("invalid")?;
        assert_eq!(duration::parse_go(&format!("{nanos}ns")), Some(nanos));
        Ok(())
    });
}

#[test]
fn cron_schedule() {
    let zone = cron::time_zone("America/New_York").expect("a known zone");
    let now = jiff::Timestamp::from_second(1_710_050_000).expect("in range");
    Fuzzer::new("cron_schedule", ["*/5 1-3,7 ? JAN-mar/2 sun", "@every 1h30m", "@daily", "0 0 29 2 *"]).run_text(
        |text| {
            let schedule = Schedule::parse(text).map_err(|error| error.to_string())?;
            assert!(schedule.next(now, &zone).is_none_or(|next| next > now));
            Ok(())
        },
    );
}

#[test]
fn regular_expression() {
    let seeds = [r"^[\w-.[:alpha:]^\]]{1,3}\b(a|\Qb.\E)*$", r"(?i)\p{^Greek}\x{41}\101[^\d\pL]{,"];
    Fuzzer::new("regular_expression", seeds).iterations(200).memory_limit_mib(512).run_text(|text| {
        re2::compile(text).map(drop).map_err(|error| error.to_string().lines().last().unwrap_or_default().to_owned())
    });
}
