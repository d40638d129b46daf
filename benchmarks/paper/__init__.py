"""The paper's experiments and instruments. They import the library, and the library never imports them."""
