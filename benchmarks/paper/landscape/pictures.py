"""All kinds of pictures, by their names for `benchmarks/landscape.py --what`."""

from benchmarks.paper.landscape.picture import Picture
from benchmarks.paper.landscape.spectra import Density, Eigenvalues
from benchmarks.paper.landscape.surfaces import Contour, Curvature, Line, Plane
from benchmarks.paper.landscape.theorem_1 import Smoothing

PICTURES: dict[str, type[Picture]] = {
    "contour": Contour,
    "line": Line,
    "plane": Plane,
    "curvature": Curvature,
    "eigenvalues": Eigenvalues,
    "density": Density,
    "smoothing": Smoothing,
}
