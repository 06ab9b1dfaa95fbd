//! The fuzz target for the HTML rewriter.

use fuzzer::Fuzzer;

use super::html::Rewriter;

#[test]
fn html() {
    let seeds = [r#"<!DOCTYPE html><a href="/a" b='c'><!-- <img src=/d> --><script>"</scr"</script><img src=/e>"#];
    Fuzzer::new("html", seeds).run(|input| {
        let mut rewriter = Rewriter::new(|link: &[u8]| Some(link.to_vec()));
        let mut output: Vec<u8> = input.chunks(7).flat_map(|chunk| rewriter.push(chunk)).collect();
        output.extend(rewriter.finish());
        assert!(output == input, "the document changes although no link does");
        Ok(())
    });
}
