//! The deltas that the proxy's watches yield for API objects.

use std::{collections::BTreeMap, sync::Arc};

use api_client::{Delta, ObjectKey};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};

use super::objects::NODE;
use crate::model::{ServiceEntry, SliceEntry, service_entry, slice_entry};

pub fn empty_list<V>() -> Delta<V> {
    Delta::Replace(BTreeMap::new())
}

pub fn service_listed(service: Service) -> Delta<ServiceEntry> {
    let key = ObjectKey::of(&service.metadata);
    Delta::Replace([(key, service_entry(Arc::new(service)).expect("the Service has a name"))].into())
}

pub fn service_applied(service: Service) -> Delta<ServiceEntry> {
    Delta::set(ObjectKey::of(&service.metadata), service_entry(Arc::new(service)))
}

pub fn service_deleted(service: Service) -> Delta<ServiceEntry> {
    Delta::Delete(ObjectKey::of(&service.metadata), service_entry(Arc::new(service)))
}

pub fn slice_applied(slice: EndpointSlice) -> Delta<SliceEntry> {
    Delta::set(ObjectKey::of(&slice.metadata), slice_entry(&slice, NODE))
}

pub fn slice_deleted(slice: EndpointSlice) -> Delta<SliceEntry> {
    Delta::Delete(ObjectKey::of(&slice.metadata), slice_entry(&slice, NODE))
}
