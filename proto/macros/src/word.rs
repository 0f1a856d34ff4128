//! Generates the method `word` of an enum from the names of its variants.

use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::ItemEnum;

pub(crate) fn expand(item: &ItemEnum) -> syn::Result<TokenStream> {
    let mut arms = Vec::new();
    for variant in &item.variants {
        let name = &variant.ident;
        let word = match variant.attrs.iter().find(|a| a.path().is_ident("word")) {
            Some(given) => given.meta.require_name_value()?.value.to_token_stream(),
            None => name.to_string().to_lowercase().to_token_stream(),
        };
        arms.push(quote!(Self::#name => #word));
    }
    let name = &item.ident;
    Ok(quote! {
        impl #name {
            /// The value's name on the command line, in JSON and in metrics.
            #[must_use]
            pub const fn word(self) -> &'static str {
                match self { #(#arms),* }
            }
        }
    })
}
