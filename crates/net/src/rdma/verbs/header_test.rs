//! Compares `abi` and `library` with the system's `<infiniband/verbs.h>`, by a C program of static
//! assertions.

use std::io::Write;
use std::process::{Command, Stdio};

use super::abi::{CONSTANTS, Remote, STRUCTURES};
use super::library::FUNCTIONS;

/// The layout of a structure of `abi`.
pub(super) struct Structure {
    pub(super) name: &'static str,
    pub(super) bytes: usize,
    /// Whether C's structure ends where this one does.
    pub(super) is_whole: bool,
    /// The name, offset and size of each field.
    pub(super) fields: &'static [(&'static str, usize, usize)],
}

/// The header, and C's equivalents of the Rust types in signatures.
const PRELUDE: &str = "
#include <stddef.h>
#include <infiniband/verbs.h>
typedef char c_char; typedef int c_int; typedef unsigned c_uint; typedef void c_void;
typedef uint8_t u8; typedef uint16_t u16; typedef uint32_t u32; typedef uint64_t u64;
typedef size_t usize; typedef ssize_t isize;
";

/// A Rust type in C's notation.
fn in_c(rust: &str) -> String {
    let rust = rust.trim();
    if let Some(target) = rust.strip_prefix("*mut") {
        format!("{} *", in_c(target))
    } else if let Some(target) = rust.strip_prefix("*const") {
        format!("{} const *", in_c(target))
    } else if rust.contains("ibv_") {
        format!("struct {rust}")
    } else if rust.is_empty() {
        "void".to_owned()
    } else {
        rust.to_owned()
    }
}

/// All that the Rust declarations claim, as expressions of C.
fn claims() -> Vec<String> {
    let rkey = std::mem::offset_of!(Remote, rkey);
    let wr = |field| format!("offsetof(struct ibv_send_wr, {field})");
    let mut claims = vec![
        format!("{} == {}", wr("wr.rdma.remote_addr"), wr("wr")),
        format!("{} == {} + {rkey}", wr("wr.rdma.rkey"), wr("wr")),
    ];
    for structure in STRUCTURES {
        let name = format!("struct {}", structure.name);
        let relation = if structure.is_whole { "==" } else { ">=" };
        claims.push(format!("sizeof({name}) {relation} {}", structure.bytes));
        for (field, offset, bytes) in structure.fields {
            if !field.starts_with('_') {
                claims.push(format!("offsetof({name}, {field}) == {offset}"));
                claims.push(format!("sizeof((({name} *)0)->{field}) == {bytes}"));
            }
        }
    }
    for (name, value) in CONSTANTS {
        claims.push(format!("{name} == {value}"));
    }
    for (name, arguments, result) in FUNCTIONS {
        let mut arguments: Vec<_> = arguments.iter().map(|argument| in_c(argument)).collect();
        if arguments.is_empty() {
            arguments.push(in_c(""));
        }
        let function = format!("{} ({})", in_c(result), arguments.join(", "));
        claims.push(format!(
            "__builtin_types_compatible_p(__typeof__({name}), {function})"
        ));
    }
    claims
}

/// What the C compiler says about the claims; nothing if all hold.
fn objections(claims: &[String]) -> String {
    let mut program = PRELUDE.to_owned();
    for claim in claims {
        program += &format!("_Static_assert({claim}, \"{claim}\");\n");
    }
    let mut compiler = Command::new("cc")
        .args(["-fsyntax-only", "-x", "c", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let input = compiler.stdin.as_mut().unwrap();
    input.write_all(program.as_bytes()).unwrap();
    String::from_utf8(compiler.wait_with_output().unwrap().stderr).unwrap()
}

#[test]
#[ignore = "needs libibverbs-dev"]
fn declarations_are_those_of_the_header() {
    assert_eq!(objections(&claims()), "");
    let wrong = "sizeof(struct ibv_sge) == 15";
    assert!(objections(&[wrong.to_owned()]).contains(wrong));
}
