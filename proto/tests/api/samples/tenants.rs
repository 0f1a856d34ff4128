//! Messages about tenants.

use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::tenant::{Quota, TenantChange, TenantEdit, TenantRequest, TenantStatus};

pub(super) fn requests() -> Vec<CatalogueRequest> {
    let change = TenantChange::default().limit(Quota::Bytes, 90).weight(91);
    let edit = TenantEdit::Create {
        name: "red".into(),
        change: change.admin("ann"),
    };
    vec![CatalogueRequest::Tenant(TenantRequest::Edit(edit))]
}

pub(super) fn responses() -> Vec<CatalogueResponse> {
    vec![
        CatalogueResponse::Tenants(vec![TenantStatus::default()]),
        CatalogueResponse::Claimed { spare_rows: 92 },
    ]
}
