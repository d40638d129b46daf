#!/bin/bash
# Build a small monophone recognizer with Kaldi's programs, in the working directory. conda-forge's Kaldi lacks the
# scripts of its recipes, so this stands for make_mfcc.sh, train_mono.sh, align_si.sh and mkgraph.sh.
# Reads lexicon.txt (WORD PHONE...) and data/{train,dev}/{wav.scp,text,utt2spk}.
# Writes data/*/{feats,cmvn}.scp and exp/{final.mdl,ali.train.gz,ali.dev.gz,HCLG.fst,words.txt}.
set -euo pipefail
export LC_ALL=C
mkdir -p exp

numbered() { awk 'BEGIN { print "<eps> 0" } { print $1, NR }'; }
features() {
    echo "ark:apply-cmvn --utt2spk=ark:data/$1/utt2spk scp:data/$1/cmvn.scp scp:data/$1/feats.scp ark:- | add-deltas ark:- ark:- |"
}
align() {
    gmm-align-compiled --acoustic-scale=0.1 --self-loop-scale=0.1 --beam=10 --retry-beam=40 \
        exp/final.mdl "ark:exp/graphs.$1" "$(features "$1")" "ark:|gzip >exp/ali.$1.gz"
}

# The lexicon, with optional silence. Each pronunciation ends with a symbol #N, which tells homophones apart.
awk '{ word = $1; $1 = ""; print word $0, "#" ++seen[$0] }' lexicon.txt >exp/lexicon.txt
cut -d' ' -f1 exp/lexicon.txt | sort -u | numbered >exp/words.txt
{ echo SIL; cut -d' ' -f2- exp/lexicon.txt | tr ' ' '\n' | sort -ru; } | numbered >exp/phones.txt
awk '/^#/ { print $2 }' exp/phones.txt >exp/disambig.int
awk 'BEGIN { print "0 0 SIL <eps>"; print 0 }
     { from = 0; for (i = 2; i <= NF; i++) { to = i < NF ? ++states : 0; print from, to, $i, i == 2 ? $1 : "<eps>"; from = to } }' \
    exp/lexicon.txt | fstcompile --isymbols=exp/phones.txt --osymbols=exp/words.txt | fstarcsort --sort_type=olabel >exp/L.fst
{
    echo "<Topology> <TopologyEntry> <ForPhones> $(awk '!/^[#<]/ { print $2 }' exp/phones.txt) </ForPhones>"
    for state in 0 1 2; do
        echo "<State> $state <PdfClass> $state <Transition> $state 0.75 <Transition> $((state + 1)) 0.25 </State>"
    done
    echo "<State> 3 </State> </TopologyEntry> </Topology>"
} >exp/topo

for part in train dev; do
    data=data/$part
    awk '{ of[$2] = of[$2] " " $1 } END { for (speaker in of) print speaker of[speaker] }' $data/utt2spk | sort >$data/spk2utt
    compute-mfcc-feats scp:$data/wav.scp ark,scp:$data/feats.ark,$data/feats.scp
    compute-cmvn-stats --spk2utt=ark:$data/spk2utt scp:$data/feats.scp ark,scp:$data/cmvn.ark,$data/cmvn.scp
    awk 'NR == FNR { id[$1] = $2; next } { for (i = 2; i <= NF; i++) $i = id[$i]; print }' exp/words.txt $data/text >exp/text.$part
done

gmm-init-mono --train-feats="$(features train)" exp/topo 39 exp/final.mdl exp/tree
for part in train dev; do
    compile-train-graphs --read-disambig-syms=exp/disambig.int exp/tree exp/final.mdl exp/L.fst ark:exp/text.$part ark:exp/graphs.$part
done
align-equal-compiled ark:exp/graphs.train "$(features train)" "ark:|gzip >exp/ali.train.gz"
for iteration in $(seq 12); do
    gmm-acc-stats-ali exp/final.mdl "$(features train)" "ark:gunzip -c exp/ali.train.gz|" exp/statistics
    gmm-est --mix-up=$((iteration * $(wc -l <exp/phones.txt))) exp/final.mdl exp/statistics exp/final.mdl
    align train
done
align dev

# The grammar is a unigram of the training transcripts
awk '{ for (i = 2; i <= NF; i++) { count[$i]++; total++ } }
     END { for (word in count) print 0, 0, word, word, -log(count[word] / total); print 0 }' exp/text.train |
    fstcompile | fstarcsort >exp/G.fst
compile-graph --read-disambig-syms=exp/disambig.int --self-loop-scale=0.1 exp/tree exp/final.mdl exp/L.fst exp/G.fst exp/HCLG.fst
