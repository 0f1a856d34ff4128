//! The attributes that generate repetitive code: the blocking client for `mneme-client`, and the
//! encodings and the names of variants for `mneme-proto`.

#![forbid(unsafe_code)]

mod blocking;
mod word;

use proc_macro::TokenStream;
use quote::quote;
use syn::parse::Nothing;
use syn::{Error, parse_macro_input};

/// Repeats the `pub` methods of an `impl` block on the blocking type of the same name.
///
/// The blocking form of `pub async fn status(&self)` has the body
/// `self.driver.call(self.inner.status())`. Such a call can be interrupted, so it returns a
/// `Result` even if the async method does not. A method that is not async is forwarded.
///
/// One `#[blocking(OPTION)]` on a method changes that:
///
/// * `busy_poll`, `push`, `uninterrupted`: this method of the driver runs the call.
/// * `same_body`: it has the same body. Methods that this awaits are those of the blocking type.
/// * `hidden`: a `pub(crate)` method gets a public blocking form that rustdoc does not show.
/// * `skip`: nothing is generated.
#[proc_macro_attribute]
pub fn blocking(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    blocking::expand(parse_macro_input!(item)).into()
}

/// Derives both encodings of a type: rkyv's for messages, and serde's for stored records and JSON.
#[proc_macro_attribute]
pub fn serializable(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as Nothing);
    let item = proc_macro2::TokenStream::from(item);
    TokenStream::from(quote! {
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #item
    })
}

/// Gives an enum without fields `pub const fn word(self) -> &'static str`, the name that users see.
///
/// A variant's word is its name in lower case, unless it has `#[word = "another-word"]`. Words are
/// part of the command line and of JSON, so a variant that is renamed must keep its word.
#[proc_macro_derive(Word, attributes(word))]
pub fn word(item: TokenStream) -> TokenStream {
    let expanded = word::expand(&parse_macro_input!(item));
    expanded.unwrap_or_else(Error::into_compile_error).into()
}
