"""The paper's experiments and diagnostics. They import the library, and the library never imports them."""
