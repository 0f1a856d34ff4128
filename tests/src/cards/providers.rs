//! What differs between cards. Each rule names its source: a file of rdma-core 65 below
//! `providers`, or of Linux below `drivers/infiniband/hw`. A limit that only the card's firmware
//! knows is marked as assumed.

use super::calls::Limits;

/// The rules of a provider of libibverbs, and the limits of one of its cards.
#[derive(Debug, Clone, Copy)]
pub struct Provider {
    /// Its name in rdma-core.
    pub name: &'static str,
    /// What `ibv_query_device` reports.
    pub limits: Limits,
    /// The largest `max_inline_data` of a queue pair. No verb reports it.
    pub(super) inline_bytes: u32,
    /// The size of the largest completion queue.
    pub(super) completions: u32,
    /// A READ takes the first element of a list that is not null, even if `num_sge` is 0.
    pub(super) reads_first_element: bool,
    /// A queue pair that fails writes an entry to its completion queue, even if it has no work.
    pub(super) writes_terminal_entry: bool,
    /// The entries of a destroyed pair keep their room until the completion queue is polled.
    pub(super) keeps_stale_entries: bool,
}

/// NVIDIA ConnectX.
pub const MLX5: Provider = Provider {
    name: "mlx5",
    // Assumed.
    limits: Limits {
        region_bytes: u64::MAX,
        pairs: 1 << 17,
        depth: 1 << 15,
        reads: 16,
        receives: (1 << 15) - 1,
    },
    // `mlx5_calc_send_wqe` in mlx5/verbs.c, with assumed requests of 512 B.
    inline_bytes: 316,
    // `create_cq` in mlx5/verbs.c.
    completions: (1 << 24) - 1,
    reads_first_element: false,
    writes_terminal_entry: false,
    // `__mlx5_cq_clean` in mlx5/cq.c closes the gaps.
    keeps_stale_entries: false,
};

/// Intel E810.
pub const IRDMA: Provider = Provider {
    name: "irdma",
    limits: Limits {
        // `IRDMA_MAX_MR_SIZE` in irdma/user.h.
        region_bytes: 1 << 45,
        // `ICRDMA_MAX_IRD_SIZE` in Linux's irdma/icrdma_hw.h.
        reads: 127,
        // irdma/umain.c has such queues only with `IRDMA_FEATURE_SRQ`, which the E810 lacks.
        receives: 0,
        ..MLX5.limits
    },
    // `IRDMA_MAX_INLINE_DATA_SIZE` and `IRDMA_MAX_CQ_SIZE` in irdma/user.h.
    inline_bytes: 101,
    completions: 1_048_574,
    // `irdma_uk_rdma_read` and `irdma_set_fragment` in irdma/uk.c.
    reads_first_element: true,
    writes_terminal_entry: false,
    // `irdma_uk_clean_cq` in irdma/uk.c only marks them.
    keeps_stale_entries: true,
};

/// Broadcom BCM57508.
pub const BNXT_RE: Provider = Provider {
    name: "bnxt_re",
    limits: Limits {
        // `BNXT_QPLIB_MAX_OUT_RD_ATOM` in Linux's bnxt_re/qplib_sp.h.
        reads: 126,
        ..MLX5.limits
    },
    // `bnxt_re_get_sq_slots` in bnxt_re/verbs.c, with an assumed `max_sge` of 6.
    inline_bytes: 96,
    // `BNXT_QPLIB_MAX_CQ_WQES` in Linux's bnxt_re/qplib_sp.h.
    completions: 0xf_ffff,
    reads_first_element: false,
    // `bnxt_re_poll_term_cqe` in bnxt_re/verbs.c.
    writes_terminal_entry: true,
    // `bnxt_re_cleanup_cq` in bnxt_re/verbs.c only marks them.
    keeps_stale_entries: true,
};

/// AMD Pollara.
pub const IONIC: Provider = Provider {
    name: "ionic",
    limits: Limits {
        // `ionic_qp_sq_init` in ionic/ionic_verbs.c.
        depth: 0xffff,
        // `ionic_ctx_ops` in ionic/ionic_verbs.c has no `create_srq`.
        receives: 0,
        ..MLX5.limits
    },
    // `ionic_v1_send_wqe_max_data` in ionic/ionic_fw.h, with assumed requests of 64 B.
    inline_bytes: 32,
    // `ionic_create_cq_ex` in ionic/ionic_verbs.c.
    completions: 0xffff - 100,
    reads_first_element: false,
    writes_terminal_entry: false,
    // `ionic_clean_cq` in ionic/ionic_verbs.c only marks them.
    keeps_stale_entries: true,
};
