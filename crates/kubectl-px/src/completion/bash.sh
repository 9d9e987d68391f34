# Completion of kubectl-px and kubectl-create-lease for bash: source <(kubectl px completion bash)
#
# The plugin answers `__complete WORDS` with one candidate per line, which may have a tab and a description. Its last line
# is :0 if the shell may offer file names, and :4 if not. bash passes the command in $1, and the word to complete in $2.
_kubectl_px() {
    local answer line word words=()
    # bash splits --flag=value into three words, so leave out the =.
    for word in "${COMP_WORDS[@]:1:COMP_CWORD-1}" "$2"; do
        [ "$word" = "=" ] || words+=("$word")
    done
    answer=$("$1" __complete "${words[@]}" 2>/dev/null) || return
    COMPREPLY=()
    while IFS=$'\t' read -r line _; do
        case $line in
            :0) [ "${#COMPREPLY[@]}" -gt 0 ] || compopt -o default ;;
            :*) ;;
            *) COMPREPLY+=("$line") ;;
        esac
    done <<<"$answer"
}
complete -F _kubectl_px kubectl-px kubectl-create-lease
