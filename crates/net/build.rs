//! `ibverbs-sys` asks the linker for libibverbs. An empty archive answers, so that programs link
//! and start without the library. `src/rdma/verbs/library.rs` defines its functions.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    if cfg!(feature = "ibverbs") {
        let out = std::env::var("OUT_DIR").expect("cargo sets it");
        std::fs::write(format!("{out}/libibverbs.a"), "!<arch>\n")?;
        println!("cargo::rustc-link-search=native={out}");
    }
    Ok(())
}
