//! `wasi:otel/metrics`.

use telemetry::{
    Scope,
    otlp::metrics::v1::{self as otlp, AggregationTemporality, metric::Data},
};

use super::{
    attributes,
    bindings::wasi::otel::metrics::{self as wit, MetricData, MetricNumber},
    id, instrumentation_scope, nanoseconds, resource,
};
use crate::CapabilitiesCtxView;

impl wit::Host for CapabilitiesCtxView<'_> {
    fn export(&mut self, metrics: wit::ResourceMetrics) -> Result<(), String> {
        let Some(current) = Scope::current() else { return Ok(()) };
        let scope_metrics = metrics.scope_metrics.into_iter().map(|group| {
            let (scope, schema_url) = instrumentation_scope(group.scope);
            otlp::ScopeMetrics { scope, metrics: group.metrics.into_iter().map(metric).collect(), schema_url }
        });

        let (resource, schema_url) = resource(&current.tracer, Some(metrics.resource));
        current.tracer.export_metrics(otlp::ResourceMetrics {
            resource,
            scope_metrics: scope_metrics.collect(),
            schema_url,
        });
        Ok(())
    }
}

fn metric(wit::Metric { name, description, unit, data }: wit::Metric) -> otlp::Metric {
    let data = match data {
        MetricData::F64Gauge(gauge) | MetricData::U64Gauge(gauge) | MetricData::S64Gauge(gauge) => {
            Data::Gauge(otlp::Gauge { data_points: numbers(gauge.data_points, gauge.start_time, gauge.time) })
        }
        MetricData::F64Sum(sum) | MetricData::U64Sum(sum) | MetricData::S64Sum(sum) => Data::Sum(otlp::Sum {
            data_points: numbers(sum.data_points, Some(sum.start_time), sum.time),
            aggregation_temporality: temporality(sum.temporality),
            is_monotonic: sum.is_monotonic,
        }),
        MetricData::F64Histogram(data) | MetricData::U64Histogram(data) | MetricData::S64Histogram(data) => {
            histogram(data)
        }
        MetricData::F64ExponentialHistogram(data)
        | MetricData::U64ExponentialHistogram(data)
        | MetricData::S64ExponentialHistogram(data) => exponential_histogram(data),
    };
    otlp::Metric { name, description, unit, metadata: Vec::new(), data: Some(data) }
}

fn numbers(
    points: Vec<wit::NumberDataPoint>,
    start: Option<wit::Datetime>,
    time: wit::Datetime,
) -> Vec<otlp::NumberDataPoint> {
    use otlp::number_data_point::Value::{AsDouble, AsInt};

    let point = |point: wit::NumberDataPoint| otlp::NumberDataPoint {
        attributes: attributes(point.attributes),
        start_time_unix_nano: start.map_or(0, nanoseconds),
        time_unix_nano: nanoseconds(time),
        exemplars: exemplars(point.exemplars),
        flags: 0,
        value: Some(match point.value {
            MetricNumber::F64(value) => AsDouble(value),
            MetricNumber::S64(value) => AsInt(value),
            MetricNumber::U64(value) => value.try_into().map_or(AsDouble(value as f64), AsInt),
        }),
    };
    points.into_iter().map(point).collect()
}

fn histogram(data: wit::Histogram) -> Data {
    let points = data.data_points.into_iter().map(|point| otlp::HistogramDataPoint {
        attributes: attributes(point.attributes),
        start_time_unix_nano: nanoseconds(data.start_time),
        time_unix_nano: nanoseconds(data.time),
        count: point.count,
        sum: Some(float(point.sum)),
        bucket_counts: point.bucket_counts,
        explicit_bounds: point.bounds,
        exemplars: exemplars(point.exemplars),
        flags: 0,
        min: point.min.map(float),
        max: point.max.map(float),
    });
    Data::Histogram(otlp::Histogram {
        data_points: points.collect(),
        aggregation_temporality: temporality(data.temporality),
    })
}

fn exponential_histogram(data: wit::ExponentialHistogram) -> Data {
    let buckets = |wit::ExponentialBucket { offset, counts }| otlp::exponential_histogram_data_point::Buckets {
        offset,
        bucket_counts: counts,
    };
    let points = data.data_points.into_iter().map(|point| otlp::ExponentialHistogramDataPoint {
        attributes: attributes(point.attributes),
        start_time_unix_nano: nanoseconds(data.start_time),
        time_unix_nano: nanoseconds(data.time),
        count: point.count,
        sum: Some(float(point.sum)),
        scale: point.scale.into(),
        zero_count: point.zero_count,
        positive: Some(buckets(point.positive_bucket)),
        negative: Some(buckets(point.negative_bucket)),
        flags: 0,
        exemplars: exemplars(point.exemplars),
        min: point.min.map(float),
        max: point.max.map(float),
        zero_threshold: point.zero_threshold,
    });
    Data::ExponentialHistogram(otlp::ExponentialHistogram {
        data_points: points.collect(),
        aggregation_temporality: temporality(data.temporality),
    })
}

fn exemplars(list: Vec<wit::Exemplar>) -> Vec<otlp::Exemplar> {
    let exemplar = |exemplar: wit::Exemplar| otlp::Exemplar {
        filtered_attributes: attributes(exemplar.filtered_attributes),
        time_unix_nano: nanoseconds(exemplar.time),
        span_id: id(&exemplar.span_id),
        trace_id: id(&exemplar.trace_id),
        value: Some(otlp::exemplar::Value::AsDouble(float(exemplar.value))),
    };
    list.into_iter().map(exemplar).collect()
}

fn temporality(temporality: wit::Temporality) -> i32 {
    match temporality {
        wit::Temporality::Cumulative => AggregationTemporality::Cumulative.into(),
        wit::Temporality::Delta | wit::Temporality::LowMemory => AggregationTemporality::Delta.into(),
    }
}

fn float(number: MetricNumber) -> f64 {
    match number {
        MetricNumber::F64(value) => value,
        MetricNumber::S64(value) => value as f64,
        MetricNumber::U64(value) => value as f64,
    }
}
